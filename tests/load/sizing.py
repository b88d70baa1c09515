"""Simulated goodput per GPU of elastic roles, aggregated nodes and the best fixed split, and the simulator's own speed.

Each cell is one `millload size --devices N`: the highest rate at which 90 % of the requests meet the SLO. Simulations
are deterministic, so only the last line, the speed, needs a quiet machine. Results: docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import csv
import itertools
import json
import random
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

# Model: GPUs, tensor-parallel size, and by how much its SLOs are looser than those below.
CLUSTERS = {"llama-8b": (8, 1, 1), "llama-70b": (32, 4, 2)}
# Trace: its tight TTFT in ms, about twice what its 90th percentile prompt takes alone.
TIGHT_TTFT_MS = {"agent": 300, "conversation": 2000, "summarisation": 300, "shifting": 600}
TIGHT_TPOT_MS = 15
# The limit that is not the tight one is this many times looser.
LOOSE = 4
BLOCK_TOKENS = 512


def write_trace(path: Path, lengths: list[tuple[int, int, float]]) -> Path:
    """Writes prompts that share nothing. Each is its input tokens, output tokens and Poisson arrival rate."""
    draws, ids, at_ms = random.Random(1), itertools.count(), 0.0
    with path.open("w") as out:
        for prompt, output, rate in lengths:
            at_ms += 1000 * draws.expovariate(rate)
            hashes = list(itertools.islice(ids, -(-prompt // BLOCK_TOKENS)))
            row = {"timestamp": round(at_ms), "input_length": prompt, "output_length": output, "hash_ids": hashes}
            out.write(json.dumps(row) + "\n")
    return path


def traces(folder: Path, out: Path, requests: int) -> dict[str, list[str]]:
    """Each trace as arguments of millload."""
    with (folder / "vidur_arxiv_summarization_lengths.csv").open() as table:
        rows = itertools.islice(csv.DictReader(table), 2 * requests)
        papers = [(int(row["num_prefill_tokens"]), int(row["num_decode_tokens"])) for row in rows]
    # The same lengths: first long prompts with short outputs, then short prompts with long outputs.
    shifting = [(2 * prompt, 16, 1.0) for prompt, _ in papers[:requests]]
    shifting += [(prompt // 8 + 1, prompt // 2 + 1, 1.0) for prompt, _ in papers[requests:]]
    return {
        "agent": [str(folder / "generated_agent_sessions.jsonl"), f"--requests={requests}"],
        "conversation": [str(folder / "mooncake_conversation_head.jsonl"), "--spread", f"--requests={requests}"],
        "summarisation": [
            str(write_trace(out / "summarisation.jsonl", [(*paper, 1.0) for paper in papers[:requests]]))
        ],
        "shifting": [str(write_trace(out / "shifting.jsonl", shifting))],
    }


def millload(args: argparse.Namespace, *words: object) -> None:
    done = subprocess.run([args.bin / "millload", *map(str, words)], stdout=subprocess.DEVNULL, check=False)
    if done.returncode not in (0, 1):
        sys.exit(f"millload exited with {done.returncode}")


def cell(args: argparse.Namespace, model: str, name: str, trace: list[str], tight: str) -> str:
    devices, tensor, looser = CLUSTERS[model]
    ttft = TIGHT_TTFT_MS[name] * looser * (1 if tight == "ttft" else LOOSE)
    tpot = TIGHT_TPOT_MS * looser * (1 if tight == "tpot" else LOOSE)
    out = args.out / f"{model}-{name}-{tight}"
    flags = f"--model {model} --devices {devices} --tensor-parallel-size {tensor} --slo ttft={ttft},tpot={tpot}"
    flags += " --modes elastic,aggregated,disaggregated,pinned --step-tokens 1024,8192"
    millload(args, "size", *trace, *flags.split(), "--out", out, *args.more)
    found = json.loads((out / "size.json").read_text())

    def rate(layout: dict[str, Any]) -> float:
        return layout.get("requests_per_s_per_device", 0.0)

    def of(*modes: str) -> list[dict[str, Any]]:
        return [layout for layout in found["layouts"] + found["failed"] if layout["mode"] in modes]

    aggregated, fixed = (max(of(*modes), key=rate) for modes in (["aggregated"], ["disaggregated", "pinned"]))
    elastic = [rate(layout) for layout in sorted(of("elastic"), key=lambda layout: layout["prefill"]["replicas"])]
    better = max(rate(aggregated), rate(fixed))
    cells = [
        model,
        name,
        f"{ttft} / {tpot}",
        f"{rate(aggregated):.2f}",
        f"{rate(fixed):.2f} ({fixed['prefill']['replicas']}+{fixed['decode']['replicas']} {fixed['mode']})",
        " / ".join(f"{each:.2f}" for each in elastic),
        f"{min(elastic) / better:.2f}" if better else "-",
    ]
    return "| " + " | ".join(cells) + " |"


def speed(args: argparse.Namespace) -> str:
    """Times the Azure conversation trace, which lasts 58 minutes, on 32 GPUs."""
    began, out = time.monotonic(), args.out / "speed"
    flags = "--model llama-70b --tensor-parallel-size 4 --prefill 2 --decode 6 --slo ttft=2s,tpot=30ms"
    millload(args, "simulate", args.traces / "AzureLLMInferenceTrace_conv.csv", *flags.split(), "--out", out)
    took_s, result = time.monotonic() - began, json.loads((out / "result.json").read_text())
    return f"Speed: {result['seconds']:.0f} s of trace and {result['ok']} requests on 32 GPUs took {took_s:.1f} s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="folder of millload")
    parser.add_argument("--traces", type=Path, required=True, help="folder of the traces")
    parser.add_argument("--out", type=Path, required=True, help="folder for each cell's report")
    parser.add_argument(
        "--requests", type=int, default=1000, help="of each trace, and of each half of the shifting one"
    )
    parser.add_argument("--models", nargs="*", choices=CLUSTERS, default=list(CLUSTERS))
    parser.add_argument("--workloads", nargs="+", choices=TIGHT_TTFT_MS, default=list(TIGHT_TTFT_MS))
    parser.add_argument("--tight", nargs="+", choices=["ttft", "tpot"], default=["ttft", "tpot"])
    parser.add_argument("--no-speed", action="store_true", help="do not time the simulator")
    parser.add_argument("more", nargs="*", help="after --, more flags for `millload size`")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    files = traces(args.traces, args.out, args.requests)
    print("Simulated requests/s per H100. Elastic nodes start with the fewest, half, and the most prefill nodes.\n")
    print("| Model | Trace | TTFT / TPOT, ms | Aggregated | Best fixed split | Elastic | Worst elastic / best other |")
    print("|---" * 7 + "|", flush=True)
    for model, name, tight in itertools.product(args.models, args.workloads, args.tight):
        print(cell(args, model, name, files[name], tight), flush=True)
    if not args.no_speed:
        print(f"\n{speed(args)}")


if __name__ == "__main__":
    main()
