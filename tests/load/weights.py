"""Measures how fast a new node gets its weights from one peer, beside the KV transfer of `millbench --only wire`.

Real processes with the mock engine, over loopback. The model is a tiny one with large shards that no layer reads. The
time runs from the first request for a piece until the last is verified and written. The source's hashing before that,
in the first round only, and the fsync after it count in the node's start time.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import math
import os
import re
import shutil
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

TINY = Path(__file__).resolve().parents[1] / "data" / "tiny-llama-gqa-tied"
SHARD_BYTES_MAX = 1 << 30
AIM = 0.8


def write_model(folder: Path, total_bytes: int) -> None:
    folder.mkdir()
    shutil.copy(TINY / "config.json", folder)
    shutil.copy(TINY / "model.safetensors", folder / "tiny.safetensors")
    shards, noise = {"model.norm.weight": "tiny.safetensors"}, os.urandom(1 << 20)
    for number in range(math.ceil(total_bytes / SHARD_BYTES_MAX)):
        name, size = f"pad{number}", min(SHARD_BYTES_MAX, total_bytes - number * SHARD_BYTES_MAX)
        header = json.dumps({name: {"dtype": "F32", "shape": [size // 4], "data_offsets": [0, size]}}).encode()
        shards[name] = f"{name}.safetensors"
        with (folder / shards[name]).open("wb") as file:
            file.write(struct.pack("<Q", len(header)) + header)
            file.writelines(noise for _ in range(size // len(noise)))
            file.flush()
            os.fsync(file.fileno())
    (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": shards}))


@contextlib.contextmanager
def running(words: list[object], log: Path, cache: Path) -> Iterator[None]:
    """Until the program has said that it is ready, and then to the end of the block."""
    env = {**os.environ, "HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": "1", "MILLRACE_LOG": "info"}
    with log.open("w") as errors:
        process = subprocess.Popen(list(map(str, words)), stdout=subprocess.PIPE, stderr=errors, text=True, env=env)
    with process:
        try:
            if not (process.stdout and process.stdout.readline().startswith("ready ")):
                sys.exit(f"{words[0]} did not start:\n{log.read_text()}")
            yield
        finally:
            process.terminate()


def fetch(binaries: Path, scratch: Path, name: str) -> tuple[float, float]:
    """Starts a node without the model. Returns the weights' bytes a second, and the seconds until it has loaded."""
    certs, cache, log = scratch / "cluster/certs", scratch / "cache", scratch / "node.log"
    issue = [binaries / "millctl", "certs", "issue", "--dir", certs, "--role", "decode", "--name", name]
    subprocess.run(list(map(str, issue)), stdout=subprocess.DEVNULL, check=True)
    address = json.loads((scratch / "cluster/cluster.json").read_text())["coordinators"][0]["quic"]
    node: list[object] = [binaries / "decode-node", "--name", name, "--certs", certs / name, "--cluster", "local"]
    began = time.monotonic()
    with running([*node, "--coordinators", address, "--model", "auto", "--checksum-engine", 0], log, cache):
        start_s = time.monotonic() - began
    shutil.rmtree(cache)
    found = re.search(r"received weights from peers total_bytes=(\d+) seconds=(\S+)", log.read_text())
    if not found:
        sys.exit(f"the node fetched nothing:\n{log.read_text()}")
    return int(found[1]) / float(found[2]), start_s


def kv_gb_per_s(binaries: Path) -> float:
    table = subprocess.run([binaries / "millbench", "--only", "wire"], stdout=subprocess.PIPE, text=True, check=True)
    found = re.search(r"\| wire, ours, datagrams of 8952, GB/s \| (\S+)", table.stdout)
    if not found:
        sys.exit(f"millbench printed no rate:\n{table.stdout}")
    return float(found[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="folder of the programs")
    parser.add_argument("--dir", type=Path, required=True, help="folder on the disk to measure; needs twice --mib")
    parser.add_argument("--mib", type=int, default=2048, help="size of the model")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--kv-rate", type=float, help="GB/s of the KV transfer [default: measured]")
    args = parser.parse_args()
    args.dir.mkdir(parents=True, exist_ok=True)
    binaries = args.bin.resolve()
    with tempfile.TemporaryDirectory(dir=args.dir.resolve()) as folder:
        scratch = Path(folder)
        write_model(scratch / "model", args.mib << 20)
        up: list[object] = [binaries / "millctl", "local", "up", "--model", scratch / "model", "--checksum-engine", 0]
        up += ["--dir", scratch / "cluster", "--http", "127.0.0.1:0", "--coordinators", 1, "--prefill", 0]
        with running([*up, "--decode", 1], scratch / "cluster.log", scratch / "unused"):
            rounds = [fetch(binaries, scratch, f"new-{number}") for number in range(args.rounds)]
    rates = [rate / 1e9 for rate, _ in rounds]
    print(f"weights from one peer: {statistics.median(rates):.2f} GB/s ({min(rates):.2f} to {max(rates):.2f})")
    print("node start, s:", ", ".join(f"{start_s:.1f}" for _, start_s in rounds))
    kv_rate = args.kv_rate or kv_gb_per_s(binaries)
    print(f"KV transfer: {kv_rate:.2f} GB/s")
    print(f"weights / KV: {statistics.median(rates) / kv_rate:.2f} (aim: {AIM})")


if __name__ == "__main__":
    main()
