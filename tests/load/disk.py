"""The disk tier of one mock node: as it grows to tens of millions of blocks, and its rates beside fio's.

The first part fills the disk with files that are holes but for their trailers, 5 KB each. The second needs fio and
writes 5 GB. TMPDIR chooses the disk.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import DATA, Cluster
from rounds import argument_parser, head, row

ALONE = "--served-model-name model --prefill 0 --decode 1 --coordinators 1 --speculative-tokens 0"
IDLE_S = 10
PROMPTS = 6
PROMPT_TOKENS = 8000


def node_pid(cluster: Cluster) -> int:
    return int(json.loads(cluster.millctl("cluster status -o json"))["nodes"][0]["pid"])


def cpu_s(pid: int, threads: str = "") -> float:
    """Of the threads whose names begin so."""
    tasks = [task for task in Path(f"/proc/{pid}/task").iterdir() if (task / "comm").read_text().startswith(threads)]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9


def field(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


def cached_tokens(cluster: Cluster, prompt: list[int]) -> int:
    return int(client.complete(cluster.url, prompt, 1)["usage"]["prompt_tokens_details"]["cached_tokens"])


def longest_gap_ms(cluster: Cluster, lasts: Callable[[], bool]) -> float:
    """Between two tokens of streams whose steps take 2 ms."""
    gaps: list[float] = []
    while not gaps or lasts():
        times = client.stream(
            f"{cluster.url}/v1/completions", {**client.GREEDY, "prompt": [5], "max_tokens": 500}
        ).times
        gaps += [later - earlier for earlier, later in zip(times, times[1:])]
    return 1000 * max(gaps)


def grow(binaries: Path, fill: Path, sizes: list[int]) -> None:
    head("Blocks", "Start to first hit, s", "Peak memory, MiB", "Idle CPU", "Index entries", "Longest gap, ms")
    flags, prompt = f"{ALONE} --checksum-engine 2000 --kv-disk-size 1TB", list(range(3, 300))
    with Cluster(binaries) as cluster:
        cluster.up(DATA / "tiny-llama-mqa", flags)
        cached_tokens(cluster, prompt)
        disk = cluster.wait("records", lambda: disk_blocks(cluster) and node_stat(cluster)["disk"])
        for before, blocks in zip([0, *sizes], sizes):
            cluster.stop("millctl")
            tenant = next(cluster.folder.rglob("*.kv")).parent
            subprocess.run([fill, tenant, *map(str, (disk["bytes"] // disk["blocks"], before, blocks))], check=True)
            os.sync()
            began = time.monotonic()
            cluster.up(DATA / "tiny-llama-mqa", flags)
            cluster.wait("the disk", lambda: node_stat(cluster)["disk"]["up"])
            if not cached_tokens(cluster, prompt):
                sys.exit("the stored prompt missed")
            hit_s, pid = time.monotonic() - began, node_pid(cluster)
            gap_ms = max(longest_gap_ms(cluster, lambda: False) for _ in range(8))
            idle_s = -cpu_s(pid)
            time.sleep(IDLE_S)
            idle_s += cpu_s(pid)
            node = node_stat(cluster)
            peak, idle = field(pid, "status", "VmHWM") // 1024, f"{idle_s / IDLE_S:.2%}"
            row(node["disk"]["blocks"], f"{hit_s:.1f}", peak, idle, node["blocks"], f"{gap_ms:.0f}")
        with ThreadPoolExecutor(1) as pool:
            evicted = pool.submit(cluster.millctl, "cache evict --all", (0, 3))
            gap_ms = longest_gap_ms(cluster, lambda: not evicted.done() or disk_blocks(cluster) > 1000)
        print(f"\nLongest gap while `cache evict --all` empties it: {gap_ms:.0f} ms")


def node_stat(cluster: Cluster) -> Any:
    return json.loads(cluster.millctl("cache stat -o json"))["nodes"][0]


def disk_blocks(cluster: Cluster) -> int:
    return int(node_stat(cluster)["disk"]["blocks"])


@dataclass
class Moved:
    gigabytes: float
    seconds: float
    cpu_s: float


def watch(pid: int, counter: str, expected_bytes: float) -> Moved:
    """Samples a node's storage threads from its first megabyte until nine tenths of the bytes have moved."""
    base = field(pid, "io", counter)
    while field(pid, "io", counter) < base + 1e6:
        time.sleep(0.002)
    first, began, used_s = field(pid, "io", counter), time.monotonic(), cpu_s(pid, "kv-")
    while (last := field(pid, "io", counter)) < base + 0.9 * expected_bytes:
        time.sleep(0.005)
    return Moved((last - first) / 1e9, time.monotonic() - began, cpu_s(pid, "kv-") - used_s)


def fio(direction: str, words: list[str]) -> float:
    """GB/s with direct I/O."""
    common = ["fio", "--direct=1", "--bs=4M", f"--rw={direction}", "--group_reporting", "--output-format=json"]
    job = json.loads(subprocess.run([*common, *words], check=True, capture_output=True).stdout)["jobs"][0]
    return float(job[direction]["bw_bytes"]) / 1e9


def rates(binaries: Path, model: str) -> None:
    head("Direction", "GB/s", "fio, GB/s", "Ratio", "CPU s/GB")
    pool = "--dtype f32 --block-size 64 --kv-cache-size 6GiB --kv-populate --kv-disk-size 8GiB --kv-write-delay 600"
    prompts = [[100 + number] * PROMPT_TOKENS for number in range(PROMPTS)]
    with Cluster(binaries) as cluster, ThreadPoolExecutor(PROMPTS) as clients:
        cluster.up(model, f"{ALONE} --checksum-engine 300 {pool}")
        for prompt in prompts:
            cached_tokens(cluster, prompt)
        shown = json.loads(cluster.millctl(["model", "show", model, "--kv-dtype=f32", "--block-size=64", "-o", "json"]))
        block_bytes = next(kv["block_bytes"] for kv in shown["kv"] if kv["own"])
        total_bytes, old = block_bytes * PROMPTS * (PROMPT_TOKENS // 64), node_pid(cluster)
        os.kill(old, signal.SIGTERM)
        written = watch(old, "write_bytes", total_bytes)
        cluster.stop("millctl")
        cluster.up(model, f"{ALONE} --checksum-engine 300 {pool}")
        pid, asked = node_pid(cluster), [clients.submit(cached_tokens, cluster, prompt) for prompt in prompts]
        read = watch(pid, "read_bytes", total_bytes)
        if min(each.result() for each in asked) < PROMPT_TOKENS - 64:
            sys.exit("a stored prompt missed")
        files = [str(file) for file in cluster.folder.rglob("*.kv")]
        readers = [word for job in range(8) for word in (f"--name={job}", f"--filename={':'.join(files[job::8])}")]
        writers = ["--name=write", f"--directory={cluster.folder}", "--numjobs=4", "--nrfiles=8", "--filesize=64M"]
        peers = fio("write", [*writers, "--file_service_type=sequential"]), fio("read", ["--readonly", *readers])
    for direction, moved, peer in zip(("Write", "Read"), (written, read), peers):
        rate = moved.gigabytes / moved.seconds
        row(direction, f"{rate:.2f}", f"{peer:.2f}", f"{rate / peer:.2f}", f"{moved.cpu_s / moved.gigabytes:.2f}")


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--fill", type=Path, required=True, help="the example program fill_disk")
    parser.add_argument("--model", help="a model with about 50 KB of KV a token, for the rates")
    parser.add_argument("--blocks", type=int, nargs="*", default=[0, 300_000, 3_000_000, 30_000_000])
    args = parser.parse_args()
    if args.blocks:
        grow(args.bin, args.fill, args.blocks)
    if args.model:
        rates(args.bin, args.model)


if __name__ == "__main__":
    main()
