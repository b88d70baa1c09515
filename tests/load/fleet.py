"""What a coordinator spends on each node, with up to a hundred real node processes and the mock engine.

For each size it starts a cluster, leaves it idle, loads it, and kills a tenth of the nodes under that load. Exits with
1 if a request fails or its tokens differ from those of the undisturbed cluster.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import DATA, Cluster, local_cluster
from rounds import argument_parser, head, row

MODEL = DATA / "tiny-llama-gqa-tied"
IDLE_S, CLIENTS, REQUESTS, OUTPUT_TOKENS, TOKEN_US = 5, 32, 192, 32, 10_000


def complete(cluster: Cluster, number: int, salt: str) -> list[int]:
    prompt = [3 + (number + at * 7) % 290 for at in range(24)]
    return list(client.complete(cluster.url, prompt, OUTPUT_TOKENS, cache_salt=salt)["choices"][0]["token_ids"])


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(cluster: Cluster) -> str:
    began = time.monotonic()
    status = cluster.query("cluster status")
    status_s, coordinator = time.monotonic() - began, status["members"][0]["pid"]
    before_s = cpu_s(coordinator)
    time.sleep(IDLE_S)
    idle_s = cpu_s(coordinator) - before_s
    with ThreadPoolExecutor(CLIENTS) as pool:
        before_s = cpu_s(coordinator)
        calm = list(pool.map(lambda number: complete(cluster, number, "calm"), range(REQUESTS)))
        busy_s = cpu_s(coordinator) - before_s
        answers = pool.map(lambda number: complete(cluster, number, "kills"), range(REQUESTS))
        disturbed = [next(answers)]
        for node in status["nodes"][::10]:
            os.kill(node["pid"], signal.SIGKILL)
        disturbed += answers
    if disturbed != calm or any(len(answer) != OUTPUT_TOKENS for answer in calm):
        sys.exit("the answers differ")
    migrated = client.metric(cluster.url, "millrace_migrations_total")
    return f"{100 * idle_s / IDLE_S:.1f} | {1000 * busy_s / REQUESTS:.1f} | {1000 * status_s:.0f} | {migrated:.0f}"


def run(binaries: Path, nodes: int) -> None:
    flags = f"--coordinators 1 --prefill {nodes // 2} --decode {nodes - nodes // 2} --kv-blocks 64"
    flags += f" --model-name model --dtype f32 --checksum-engine {TOKEN_US}"
    began = time.monotonic()
    with local_cluster(binaries, MODEL, flags) as cluster:
        row(nodes, f"{time.monotonic() - began:.1f}", measure(cluster))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[10, 100], help="cluster sizes, from 2 to 128")
    args = parser.parse_args()
    head("Nodes", "Start, s", "Idle CPU, %", "CPU per request, ms", "`cluster status`, ms", "Migrated requests")
    for nodes in args.nodes:
        run(args.bin, nodes)


if __name__ == "__main__":
    main()
