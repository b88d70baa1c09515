"""Measures how fast a new node gets its weights from one peer, beside the KV transfer of `millbench --only wire`.

Real processes with the mock engine, over loopback. The model is a tiny one with large shards that no layer reads. The
time runs from the first request for a piece until the last is verified and written. The source's hashing before that,
in the first round only, and the fsync after it count in the node's start time.
"""

from __future__ import annotations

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
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from cluster import DATA, Cluster
from rounds import argument_parser, spread

TINY = DATA / "tiny-llama-gqa-tied"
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


def fetch(cluster: Cluster, cache: Path, name: str) -> tuple[float, float]:
    """Starts a node without the model. Returns the weights' bytes a second, and the seconds until it has loaded."""
    cluster.certs("decode", name)
    began = time.monotonic()
    node = cluster.start_node(name, "--model auto --checksum-engine 0", {"HF_HUB_CACHE": str(cache)})
    node.ready(math.inf)
    start_s, log = time.monotonic() - began, node.log()
    node.stop()
    cluster.stop(name)
    shutil.rmtree(cache)
    found = re.search(r"received weights from peers total_bytes=(\d+) seconds=(\S+)", log)
    if not found:
        sys.exit(f"the node fetched nothing:\n{log}")
    return int(found[1]) / float(found[2]), start_s


def kv_gb_per_s(binaries: Path) -> float:
    table = subprocess.run([binaries / "millbench", "--only", "wire"], stdout=subprocess.PIPE, text=True, check=True)
    found = re.search(r"\| wire, ours, datagrams of 8952, GB/s \| (\S+)", table.stdout)
    if not found:
        sys.exit(f"millbench printed no rate:\n{table.stdout}")
    return float(found[1])


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--dir", type=Path, required=True, help="folder on the disk to measure; needs twice --mib")
    parser.add_argument("--mib", type=int, default=2048, help="size of the model")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--kv-rate", type=float, help="GB/s of the KV transfer [default: measured]")
    args = parser.parse_args()
    args.dir.mkdir(parents=True, exist_ok=True)
    env = {**os.environ, "HF_HUB_OFFLINE": "1", "MILLRACE_LOG": "info"}
    with tempfile.TemporaryDirectory(dir=args.dir.resolve()) as scratch, Cluster(args.bin, env) as cluster:
        model, cache = Path(scratch, "model"), Path(scratch, "cache")
        write_model(model, args.mib << 20)
        cluster.start_coordinators(1, ["--model", model])
        cluster.start_node("decode-1", ["--model", model, "--checksum-engine", 0])
        cluster.wait_until_ready()
        rounds = [fetch(cluster, cache, f"new-{number}") for number in range(args.rounds)]
    rates = [rate / 1e9 for rate, _ in rounds]
    print(f"weights from one peer: {spread(rates)} GB/s")
    print("node start, s:", ", ".join(f"{start_s:.1f}" for _, start_s in rounds))
    kv_rate = args.kv_rate or kv_gb_per_s(args.bin)
    print(f"KV transfer: {kv_rate:.2f} GB/s")
    print(f"weights / KV: {statistics.median(rates) / kv_rate:.2f} (aim: {AIM})")


if __name__ == "__main__":
    main()
