"""The disk tier of one mock node: as it grows to tens of millions of blocks, and its rates and CPU time.

The first part fills the disk with files that are holes but for their trailers, 5 KB each. The second needs fio and
writes 9 GB. TMPDIR chooses the disk.
"""

from __future__ import annotations

import json
import mmap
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
READ_BYTES = 2 << 20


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
    event_loop_s: float


def node_cpu_s(pid: int) -> tuple[float, float]:
    """Of all threads but the engine's, and of the event loop."""
    event_loop_ns = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])
    return cpu_s(pid) - cpu_s(pid, "engine"), event_loop_ns / 1e9


def watch(pid: int, counter: str, expected_bytes: float) -> Moved:
    """Samples a node from its first megabyte until nine tenths of the bytes have moved."""
    base = field(pid, "io", counter)
    while field(pid, "io", counter) < base + 1e6:
        time.sleep(0.002)
    first, began, before = field(pid, "io", counter), time.monotonic(), node_cpu_s(pid)
    while (last := field(pid, "io", counter)) < base + 0.9 * expected_bytes:
        time.sleep(0.005)
    seconds, after = time.monotonic() - began, node_cpu_s(pid)
    return Moved((last - first) / 1e9, seconds, after[0] - before[0], after[1] - before[1])


def plain_read_and_copy(files: list[str]) -> float:
    """The CPU seconds per GB of direct reads into a buffer and a copy from there to a pool, without checksums."""
    buffer, pool = (mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE) for size in (READ_BYTES, 512 * READ_BYTES))
    pool.madvise(mmap.MADV_HUGEPAGE)
    for _ in range(512):
        pool.write(buffer)
    reads, began_s = 0, time.process_time()
    for file in files:
        descriptor = os.open(file, os.O_RDONLY | os.O_DIRECT)
        while os.readv(descriptor, [buffer]) == READ_BYTES:
            pool.seek(reads % 512 * READ_BYTES)
            pool.write(buffer)
            reads += 1
        os.close(descriptor)
    return (time.process_time() - began_s) / (reads * READ_BYTES / 1e9)


def fio(direction: str, words: list[str]) -> float:
    """GB/s with direct I/O."""
    common = ["fio", "--direct=1", "--bs=4M", f"--rw={direction}", "--group_reporting", "--output-format=json"]
    job = json.loads(subprocess.run([*common, *words], check=True, capture_output=True).stdout)["jobs"][0]
    return float(job[direction]["bw_bytes"]) / 1e9


def rates(binaries: Path, model: str, dtype: str, block_tokens: int) -> None:
    pool = "--kv-cache-size 6GiB --kv-populate --kv-disk-size 8GiB --kv-write-delay 600"
    flags = f"{ALONE} --checksum-engine 300 --dtype {dtype} --block-size {block_tokens} {pool}"
    prompts = [[100 + number] * PROMPT_TOKENS for number in range(PROMPTS)]
    with Cluster(binaries) as cluster:
        cluster.up(model, flags)
        for prompt in prompts:
            cached_tokens(cluster, prompt)
        show = ["model", "show", model, f"--kv-dtype={dtype}", f"--block-size={block_tokens}", "-o", "json"]
        block_bytes = next(kv["block_bytes"] for kv in json.loads(cluster.millctl(show))["kv"] if kv["own"])
        total_bytes, old = block_bytes * PROMPTS * (PROMPT_TOKENS // block_tokens), node_pid(cluster)
        os.kill(old, signal.SIGTERM)
        written = watch(old, "write_bytes", total_bytes)
        cluster.stop("millctl")

        cluster.up(model, flags)
        read = load_each(cluster, prompts, total_bytes / PROMPTS)
        files = [str(file) for file in cluster.folder.rglob("*.kv")]
        plain = plain_read_and_copy(files)
        readers = [word for job in range(8) for word in (f"--name={job}", f"--filename={':'.join(files[job::8])}")]
        writers = ["--name=write", f"--directory={cluster.folder}", "--numjobs=4", "--nrfiles=8", "--filesize=64M"]
        peers = fio("write", [*writers, "--file_service_type=sequential"]), fio("read", ["--readonly", *readers])

    for direction, moved, peer in zip(("Write", "Read"), (written, read), peers):
        rate, cost = moved.gigabytes / moved.seconds, moved.cpu_s / moved.gigabytes
        figures = (rate, rate / peer, cost, cost / plain, moved.event_loop_s / moved.gigabytes)
        row(f"{dtype}, {block_tokens}", direction, *(f"{figure:.3f}" for figure in figures))


def load_each(cluster: Cluster, prompts: list[list[int]], prompt_bytes: float) -> Moved:
    """The median load by CPU time. The prompts come one at a time, because an idle node's reads by layer cost most."""
    pid, loads = node_pid(cluster), []
    with ThreadPoolExecutor(1) as clients:
        for prompt in prompts:
            asked = clients.submit(cached_tokens, cluster, [*prompt, 5])
            loads.append(watch(pid, "read_bytes", prompt_bytes))
            if asked.result() < PROMPT_TOKENS:
                sys.exit("a stored prompt missed")
    return sorted(loads, key=lambda load: load.cpu_s / load.gigabytes)[len(loads) // 2]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--fill", type=Path, required=True, help="the example program fill_disk")
    parser.add_argument("--model", help="a model with about 50 KB of KV a token, for the rates")
    parser.add_argument("--blocks", type=int, nargs="*", default=[0, 300_000, 3_000_000, 30_000_000])
    args = parser.parse_args()
    if args.blocks:
        grow(args.bin, args.fill, args.blocks)
    if args.model:
        head("Blocks", "Direction", "GB/s", "Over fio", "CPU s/GB", "Over a read and copy", "Event loop, s/GB")
        rates(args.bin, args.model, "f32", 64)
        rates(args.bin, args.model, "bf16", 16)


if __name__ == "__main__":
    main()
