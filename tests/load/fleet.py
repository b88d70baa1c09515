"""What a coordinator spends on each node, with up to a hundred real node processes and the mock engine.

For each size it starts a cluster, leaves it idle, loads it, and kills a tenth of the nodes under that load. Exits with
1 if a request fails or its tokens differ from those of the undisturbed cluster.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

MODEL = Path(__file__).resolve().parents[1] / "data" / "tiny-llama-gqa-tied"
IDLE_S, CLIENTS, REQUESTS, OUTPUT_TOKENS, TOKEN_US = 5, 32, 192, 32, 10_000


@dataclass(frozen=True)
class Cluster:
    millctl: str
    directory: str
    url: str

    def status(self) -> Any:
        return json.loads(
            subprocess.check_output([self.millctl, "cluster", "status", "--dir", self.directory, "-o", "json"])
        )

    def complete(self, number: int, salt: str) -> list[int]:
        body: dict[str, Any] = {
            "model": "model",
            "prompt": [3 + (number + at * 7) % 290 for at in range(24)],
            "cache_salt": salt,
        }
        body |= {"max_tokens": OUTPUT_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
        with urllib.request.urlopen(f"{self.url}/v1/completions", json.dumps(body).encode(), timeout=120) as response:
            return list(json.load(response)["choices"][0]["token_ids"])


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(cluster: Cluster) -> str:
    began = time.monotonic()
    status = cluster.status()
    status_s, coordinator = time.monotonic() - began, status["members"][0]["pid"]
    before_s = cpu_s(coordinator)
    time.sleep(IDLE_S)
    idle_s = cpu_s(coordinator) - before_s
    with ThreadPoolExecutor(CLIENTS) as pool:
        before_s = cpu_s(coordinator)
        calm = list(pool.map(lambda number: cluster.complete(number, "calm"), range(REQUESTS)))
        busy_s = cpu_s(coordinator) - before_s
        answers = pool.map(lambda number: cluster.complete(number, "kills"), range(REQUESTS))
        disturbed = [next(answers)]
        for node in status["nodes"][::10]:
            os.kill(node["pid"], signal.SIGKILL)
        disturbed += answers
    if disturbed != calm or any(len(answer) != OUTPUT_TOKENS for answer in calm):
        sys.exit("the answers differ")
    with urllib.request.urlopen(f"{cluster.url}/metrics") as response:
        lines = response.read().decode().splitlines()
    migrated = next(line.split()[-1] for line in lines if line.startswith("millrace_migrations"))
    return f"{100 * idle_s / IDLE_S:.1f} | {1000 * busy_s / REQUESTS:.1f} | {1000 * status_s:.0f} | {migrated}"


def run(binaries: Path, nodes: int) -> str:
    with tempfile.TemporaryDirectory() as scratch:
        millctl, directory = str(binaries / "millctl"), f"{scratch}/cluster"
        shape = [
            "--coordinators",
            "1",
            "--prefill",
            str(nodes // 2),
            "--decode",
            str(nodes - nodes // 2),
            "--kv-blocks",
            "64",
        ]
        model = ["--model", str(MODEL), "--model-name", "model", "--dtype", "f32", "--checksum-engine", str(TOKEN_US)]
        command = [millctl, "local", "up", "--http", "127.0.0.1:0", "--dir", directory, *shape, *model]
        began = time.monotonic()
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                ready = process.stdout.readline() if process.stdout else ""
                if not ready.startswith("ready "):
                    sys.exit("the cluster did not start")
                start_s = time.monotonic() - began
                cluster = Cluster(millctl, directory, ready.split()[1].rstrip("/"))
                return f"| {nodes} | {start_s:.1f} | {measure(cluster)} |"
            finally:
                process.terminate()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100], help="cluster sizes, from 2 to 128")
    args = parser.parse_args()
    print("| Nodes | Start, s | Idle CPU, % | CPU per request, ms | `cluster status`, ms | Migrated requests |")
    print("|--:|--:|--:|--:|--:|--:|")
    for nodes in args.nodes:
        print(run(args.bin, nodes), flush=True)


if __name__ == "__main__":
    main()
