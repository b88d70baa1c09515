"""The KV tokens of DeepSeek-V3 in FP8 on 16 null H100s: DP 16 against TP 8 x PP 2. It needs MILLRACE_BIN.

A node sizes its pool from its weights and from the largest step that it measures. That step is the same for any number
of layers, so nodes start here with two. The weights of all 61 are those of `millctl model show`.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import sparse_quantized
from null_device import MEMORY_BYTES, cluster
from test_null_device import PROMPT, of_kind
from test_vllm_counts import DEEPSEEK

DEEPSEEK_V3: dict[str, Any] = DEEPSEEK | {
    "vocab_size": 129280,
    "max_position_embeddings": 163840,
    "intermediate_size": 18432,
    "moe_intermediate_size": 2048,
    "num_attention_heads": 128,
    "num_key_value_heads": 128,
    "n_routed_experts": 256,
    "num_hidden_layers": 61,
    "first_k_dense_replace": 3,
    "quantization_config": sparse_quantized.FORMATS["fp8-block"],
}
SLICED = ("intermediate_size", "moe_intermediate_size", "num_attention_heads", "num_key_value_heads")
TENSOR_RANK = {name: DEEPSEEK_V3[name] // 8 for name in SLICED}
# The latent and the rotary key of one token in one layer, in bf16.
ENTRY_BYTES = 2 * (512 + 64)
# What a rank sets aside for CUDA and for collectives.
RESERVED_BYTES = 2 << 30
UTILIZATION = 0.9


def step_bytes(changes: dict[str, int], flags: str) -> int:
    """Starts a node and serves a request. Returns what it has set aside for its largest step."""
    config = DEEPSEEK_V3 | {"num_hidden_layers": 2, "first_k_dense_replace": 1} | changes
    flags += " --prefill=0 --decode=1 --device=cuda:0 --kv-host-size=32MiB --speculative-tokens=0"
    with tempfile.TemporaryDirectory() as folder:
        sparse_quantized.deepseek(Path(folder), config)
        with cluster("H100", Path(folder), flags) as running:
            assert running.complete(PROMPT, 4)["completion_tokens"] == 4
            assert not any(of_kind(own, "refused") + of_kind(own, "out-of-memory") for own in running.calls().values())
            measured = re.findall(r"context=(\d+) \S*step_bytes=(\d+) \S*token_bytes=(\d+)", running.log("decode"))
    return max(int(step) + int(context) * int(token) for context, step, token in measured)


def estimates() -> Any:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(DEEPSEEK_V3))
        command = [f"{os.environ['MILLRACE_BIN']}/millctl", "model", "show", folder, "--device=H100", "-ojson"]
        return json.loads(subprocess.check_output(command))["device"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=16, help="data-parallel ranks to start, each with 16 experts")
    parser.add_argument("--flags", default="", help="for the nodes of both layouts")
    args, device = parser.parse_args(), estimates()
    [data] = [row for row in device["data_parallel_layouts"] if (row["gpus"], row["tensor_parallel_size"]) == (16, 1)]
    [tensor] = [row for row in device["layouts"] if (row["gpus"], row["tensor_parallel_size"]) == (16, 8)]
    group = f"{args.flags} --data-parallel-size={args.ranks} --enable-expert-parallel"
    for name, row, step, pools, layers in [
        ("DP 16", data, step_bytes({"n_routed_experts": 16 * args.ranks}, group), 16, 61),
        ("TP 8 x PP 2", tensor, step_bytes(TENSOR_RANK, args.flags), 1, 31),
    ]:
        free = MEMORY_BYTES["H100"] * UTILIZATION - RESERVED_BYTES - row["weight_bytes"] - step
        sizes = f"weights {row['weight_bytes'] / 2**30:.1f} GiB, step {step / 2**30:.1f} GiB, KV {free / 2**30:.1f} GiB"
        print(f"{name}: {sizes} on each GPU; {pools * int(free / layers / ENTRY_BYTES):,} KV tokens")


if __name__ == "__main__":
    main()
