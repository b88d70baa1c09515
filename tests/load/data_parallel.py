"""Decode speed and resident experts of two data-parallel ranks, relative to two tensor-parallel ranks.

Starts an aggregated cluster for each layout and measures them in turn. The model is that of random_moe.py.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from parallel import stream
from speculation import cluster

LAYOUTS = {
    "tensor": ["--tensor-parallel-size=2"],
    "tensor with whole experts": ["--tensor-parallel-size=2", "--enable-expert-parallel"],
    "data": ["--data-parallel-size=2", "--enable-expert-parallel"],
}


def decode(url: str, concurrency: int, tokens: int) -> float:
    """Tokens per second while all streams run."""
    with ThreadPoolExecutor(concurrency) as pool:
        streams = list(pool.map(lambda _: stream(url, 4, tokens), range(concurrency)))
    start, end = max(times[0] for times in streams), min(times[-1] for times in streams)
    if end <= start:
        raise SystemExit("the streams did not overlap; raise --tokens")
    return sum(start < at <= end for times in streams for at in times) / (end - start)


def expert_bytes(model: Path) -> int:
    """Of all routed experts in the checkpoint."""
    total = 0
    for path in model.glob("*.safetensors"):
        with path.open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        spans = [tensor["data_offsets"] for name, tensor in header.items() if ".experts." in name]
        total += sum(end - start for start, end in spans)
    return total


def rank(binaries: Path, directory: Path, name: str) -> Any:
    command = [str(binaries / "millctl"), "nodes", "show", name, f"--dir={directory}", "-ojson"]
    return json.loads(subprocess.run(command, check=True, capture_output=True).stdout)["data_parallel"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
    parser.add_argument("--model", type=Path, help="a bf16 model's directory; by default a temporary one of 2 GB")
    parser.add_argument("--threads", default="2", help="of each layout, over both of its ranks")
    parser.add_argument("--concurrency", type=int, default=16)
    parser.add_argument("--tokens", type=int, default=48, help="of each answer")
    parser.add_argument("--rounds", type=int, default=4)
    args = parser.parse_args()
    common = [f"--threads={args.threads}", "--speculative-tokens=0", "--kv-blocks=256"]
    os.environ["MILLRACE_LIBTORCH_ABOVE"] = "never"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        model = args.model or folder / "model"
        if not args.model:
            subprocess.run([sys.executable, Path(__file__).with_name("random_moe.py"), model], check=True)
        urls = {}
        for layout, flags in LAYOUTS.items():
            own = [*common, *flags, f"--dir={folder / layout.replace(' ', '-')}"]
            urls[layout] = stack.enter_context(cluster(args.bin, str(model), own))
            stream(urls[layout], 16, 2)
        rates: dict[str, list[float]] = {layout: [] for layout in urls}
        for number in range(args.rounds):
            for layout in reversed(urls) if number % 2 else urls:
                rates[layout].append(decode(urls[layout], args.concurrency, args.tokens))
        for layout, measured in rates.items():
            ratios = [rate / base for rate, base in zip(measured, rates["tensor"], strict=True)]
            spread = f"{statistics.median(ratios):.2f} of tensor ({min(ratios):.2f} to {max(ratios):.2f})"
            print(f"decode {args.concurrency}, {layout}: {statistics.median(measured):.1f} tokens/s, {spread}")
        for name in rank(args.bin, folder / "data", "decode-1")["nodes"]:
            held = rank(args.bin, folder / "data", name)
            share = held["expert_bytes"] / expert_bytes(model)
            print(f"{name}: {held['weight_bytes'] >> 20} MiB of weights, {share:.2f} of the experts' bytes")


if __name__ == "__main__":
    main()
