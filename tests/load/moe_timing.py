"""Fits the timing of experts, their exchange, MLA and sparse attention to AIConfigurator's Hopper tables.

Needs pyarrow, and the wheel from `pip download --no-deps aiconfigurator-core==0.12.0` (Apache-2.0, copyright NVIDIA).
The reported errors are those of models or parallel sizes that the fit did not see.
"""

from __future__ import annotations

import argparse
import csv
import io
import json
import subprocess
import zipfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow.parquet

Row = dict[str, Any]
# The name of a table for `millload timing fit`, whether the row is held out, and the row.
Measurement = tuple[str, bool, Row]

WEIGHTS = {"bfloat16": "bf16", "fp8_block": "fp8"}
# By hidden size, expert width, experts and chosen experts: the model, and whether it is held out.
EXPERTS = {
    (7168, 2048, 256, 8): ("deepseek-ai/DeepSeek-V3", False),
    (2048, 768, 128, 8): ("Qwen/Qwen3-30B-A3B", False),
    (6144, 2560, 160, 8): ("Qwen/Qwen3-Coder-480B-A35B-Instruct", False),
    (4096, 1536, 128, 8): ("Qwen/Qwen3-235B-A22B", True),
    (6144, 2048, 256, 8): ("zai-org/GLM-5", True),
    (4096, 14336, 8, 2): ("mistralai/Mixtral-8x7B-v0.1", True),
}
HEADS = {"deepseek-ai/DeepSeek-V3": 128, "deepseek-ai/DeepSeek-V3.2": 128, "zai-org/GLM-5": 64}
ATTENTION = [
    ("mla-prefill", "mla/vllm/0.24.0/mla_context_module"),
    ("mla-decode", "mla/vllm/0.24.0/mla_generation_module"),
    ("sparse-prefill", "sparse_attention/vllm/0.24.0/dsa_context_module"),
    ("sparse-decode", "sparse_attention/vllm/0.24.0/dsa_generation_module"),
    # Only SGLang was measured after long prefixes.
    ("sparse-prefill-cached", "sparse_attention/sglang/0.5.14/dsa_context_module"),
]


class Tables:
    def __init__(self, wheel: Path, gpu: str, out: Path) -> None:
        self.wheel = zipfile.ZipFile(wheel)
        self.gpu = gpu
        self.out = out

    def rows(self, table: str) -> list[Row]:
        data = self.wheel.read(f"aiconfigurator_core/systems/data/{self.gpu}_sxm/{table}_perf.parquet")
        return pyarrow.parquet.ParquetFile(io.BytesIO(data)).read().to_pylist()

    def model(self, name: str) -> str:
        """Writes a model's config, and returns its folder."""
        folder = self.out / name.replace("/", "--")
        if not (folder / "config.json").exists():
            config = json.loads(self.wheel.read(f"aiconfigurator_core/model_configs/{folder.name}_config.json"))
            config.pop("quantization_config", None)
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "config.json").write_text(json.dumps(config))
        return f"./{folder.name}"

    def experts(self) -> Iterator[Measurement]:
        """Tokens choose experts by the milder of the tables' two power laws."""
        for row in self.rows("moe/vllm/0.24.0/moe"):
            known = EXPERTS.get((row["hidden_size"], row["inter_size"], row["num_experts"], row["topk"]))
            tp, dp = row["moe_tp_size"], row["moe_ep_size"]
            is_layout = min(tp, dp) == 1 and tp <= 8 and dp <= min(64, row["num_tokens"])
            if known and is_layout and row["moe_dtype"] in WEIGHTS and row["distribution"] == "power_law_1.01":
                shape = {"model": self.model(known[0]), "weights": WEIGHTS[row["moe_dtype"]], "tp": tp, "dp": dp}
                yield "experts", known[1], {**shape, "expert_tokens": row["num_tokens"], "ms": row["latency"]}

    def exchanges(self) -> Iterator[Measurement]:
        rows = [row for row in self.rows("comm/nccl/2.29.2/nccl") if row["nccl_dtype"] == "half"]
        ms = {(row["op_name"], row["num_gpus"], row["message_size"]): row["latency"] for row in rows}
        for ranks in (2, 4, 8):
            for tokens in (1 << power for power in range(3, 16)):
                shape = {"model": "qwen3-235b", "dp": ranks, "exchange_tokens": tokens}
                for busy, collectives in ((ranks, ("all_gather", "reduce_scatter")), (1, ("all_reduce", "all_reduce"))):
                    both = sum(ms[name, ranks, tokens * 4096] for name in collectives)
                    yield "exchange", ranks == 4, {**shape, "busy_ranks": busy, "ms": both}

    def attention(self) -> Iterator[Measurement]:
        for name, table in ATTENTION:
            for row in self.rows(table):
                tp = HEADS.get(row["model"], 0) // row["num_heads"]
                if 1 <= tp <= 8 and is_used(name, row):
                    shape = {"model": self.model(row["model"]), "weights": WEIGHTS[row["gemm_type"]], "tp": tp}
                    work = {"batch": row["batch_size"], "query_tokens": row["isl"], "cached_tokens": row["step"]}
                    yield name, tp in (2, 4) or "GLM" in row["model"], {**shape, **work, "ms": row["latency"]}


def is_used(name: str, row: Row) -> bool:
    if (row["gemm_type"], row["kv_cache_dtype"]) not in (("bfloat16", "bfloat16"), ("fp8_block", "fp8")):
        return False
    if name.endswith("decode"):
        return row["step"] >= 512 and row["batch_size"] <= 256
    if name.endswith("cached") != (row["step"] >= 16_384):
        return False
    # Smaller sparse steps all take about 1.5 ms a layer, which is taken for the measuring host's launch time.
    tokens_min = 2048 if name.startswith("sparse") else 0
    return row["isl"] >= 128 and row["batch_size"] <= 8 and tokens_min <= row["isl"] * row["batch_size"] <= 32_768


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("wheel", type=Path)
    parser.add_argument("--bin", type=Path, required=True, help="the folder of millload")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--gpu", choices=["h100", "h200"], default="h100")
    args = parser.parse_args()
    tables = Tables(args.wheel, args.gpu, args.out)
    files: dict[tuple[str, bool], list[Row]] = defaultdict(list)
    for name, is_held_out, row in (*tables.experts(), *tables.exchanges(), *tables.attention()):
        files[name, is_held_out].append(row)
    command = [str(args.bin.resolve() / "millload"), "timing", "fit", "--device", args.gpu, "-o", f"{args.gpu}.json"]
    for (name, is_held_out), rows in files.items():
        path = args.out / (f"{name}-rest.csv" if is_held_out else f"{name}.csv")
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
        command += ["--held-out", path.name] if is_held_out else [path.name]
    subprocess.run(command, cwd=args.out, check=True)


if __name__ == "__main__":
    main()
