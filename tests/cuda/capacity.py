"""The KV tokens of DeepSeek-V3 in FP8 on 16 null H100s: DP 16 against TP 8 x PP 2. It needs MILLRACE_BIN.

The tokens are those of `millctl model show`. A node has as many unless it measures a larger step than was estimated.
That step is the same for any number of layers, so nodes start here with two, and with the limits that 61 would get.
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
from null_device import cluster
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


def step_bytes(changes: dict[str, int], flags: str) -> list[int]:
    """Starts a node and serves a request. Returns the estimated and the measured bytes of its largest step."""
    config = DEEPSEEK_V3 | {"num_hidden_layers": 2, "first_k_dense_replace": 1} | changes
    flags += " --prefill=0 --decode=1 --device=cuda:0 --kv-host-size=32MiB --speculative-tokens=0"
    with tempfile.TemporaryDirectory() as folder:
        sparse_quantized.deepseek(Path(folder), config)
        with cluster("H100", Path(folder), flags) as running:
            assert running.complete(PROMPT, 4)["completion_tokens"] == 4
            assert not any(of_kind(own, "refused") + of_kind(own, "out-of-memory") for own in running.calls().values())
            found = re.findall(r"estimated_bytes=(\d+) measured_bytes=(\d+)", running.log("decode"))
    return [max(map(int, sizes)) for sizes in zip(*found)]


def estimates() -> Any:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "config.json").write_text(json.dumps(DEEPSEEK_V3))
        command = [f"{os.environ['MILLRACE_BIN']}/millctl", "model", "show", folder, "--device=H100", "-ojson"]
        return json.loads(subprocess.check_output(command))["device"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=16, help="data-parallel ranks to start, each with 16 experts")
    parser.add_argument("--flags", default="", help="step limits to measure in place of those")
    args, device = parser.parse_args(), estimates()
    [data] = [row for row in device["data_parallel_layouts"] if (row["gpus"], row["tensor_parallel_size"]) == (16, 1)]
    [tensor] = [row for row in device["layouts"] if (row["gpus"], row["tensor_parallel_size"]) == (16, 8)]
    group = f"--data-parallel-size={args.ranks} --enable-expert-parallel"
    for name, row, changes, flags in [
        ("DP 16", data, {"n_routed_experts": 16 * args.ranks}, group),
        ("TP 8 x PP 2", tensor, TENSOR_RANK, ""),
    ]:
        limits = args.flags or row["lowered_limits"] or ""
        estimated, measured = (size / 2**30 for size in step_bytes(changes, f"{flags} {limits}"))
        print(f"{name}: {row['kv_tokens']:,} KV tokens beside {row['weight_bytes'] / 2**30:.1f} GiB of weights a GPU")
        print(f"  a step with {limits or 'default limits'}: {estimated:.2f} GiB estimated, {measured:.2f} measured")


if __name__ == "__main__":
    main()
