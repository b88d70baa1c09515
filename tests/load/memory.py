"""A coordinator's resident memory under distinct prompts, until its Raft log has been compacted several times.

One coordinator and two mock nodes serve prompts that share no block, so each request begins a session and changes the
KV index. Prints one row for each interval between two compactions. Exits with 1 if a request fails.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from client import metric
from cluster import DATA, Cluster, local_cluster
from rounds import argument_parser, head, row

CLIENTS, SAMPLE_INTERVAL_S = 8, 0.5


@dataclass
class Load:
    """Clients that send prompts until `stop` is set. Each keeps its connection, so that only requests take memory."""

    address: str
    prompt_tokens: int
    stop: threading.Event = field(default_factory=threading.Event)
    numbers: itertools.count[int] = field(default_factory=itertools.count)
    sent: int = 0

    def client(self) -> None:
        connection = HTTPConnection(self.address, timeout=120)
        prompt = json.dumps([3 + at % 290 for at in range(self.prompt_tokens)])
        while not self.stop.is_set():
            self.sent = number = next(self.numbers)
            body = f'{{"model": "model", "max_tokens": 1, "cache_salt": "{number}", "prompt": {prompt}}}'
            connection.request("POST", "/v1/completions", body.encode(), {"x-session-id": str(number)})
            response = connection.getresponse()
            text = response.read()
            if response.status != 200:
                sys.exit(f"request {number}: {response.status} {text!r}")


def resident_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmRSS:")) / 1024


def watch(pid: int, load: Load, clients: list[Future[None]], args: argparse.Namespace) -> None:
    head("Compactions", "Seconds", "Requests", "Snapshot index", "Least MiB", "Most MiB")
    began, compactions, index = time.monotonic(), 0, 0
    samples: list[float] = []
    while compactions < args.compactions and not any(client.done() for client in clients):
        time.sleep(SAMPLE_INTERVAL_S)
        samples.append(resident_mib(pid))
        seconds = time.monotonic() - began
        newest = int(metric(f"http://{load.address}", "millrace_raft_snapshot_index"))
        if newest != index or seconds > args.timeout:
            compactions, index = compactions + (newest != index), newest
            row(compactions, f"{seconds:.0f}", load.sent, index, f"{min(samples):.0f}", f"{max(samples):.0f}")
            samples = []
        if seconds > args.timeout:
            sys.exit("timed out")


def measure(cluster: Cluster, args: argparse.Namespace) -> None:
    coordinator = cluster.query("cluster status")["members"][0]
    load = Load(coordinator["http"], args.prompt_tokens)
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(load.client) for _ in range(CLIENTS)]
        try:
            watch(coordinator["pid"], load, clients, args)
        finally:
            load.stop.set()
        for client in clients:
            client.result()


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--compactions", type=int, default=10, help="stop after so many")
    parser.add_argument("--prompt-tokens", type=int, default=500, help="up to 511")
    parser.add_argument("--timeout", type=float, default=3600, help="seconds")
    args = parser.parse_args()
    flags = "--coordinators 1 --prefill 0 --decode 2 --kv-blocks 4096 --model-name model --dtype f32"
    with local_cluster(args.bin, DATA / "tiny-llama-gqa-tied", f"{flags} --checksum-engine 0") as cluster:
        measure(cluster, args)


if __name__ == "__main__":
    main()
