"""A cluster's throughput at ten times the load that it can serve, and a gateway's CPU time for requests that wait.

One mock node sleeps for the steps of a slowed Llama 8B, behind three gateways and `millproxy`. The best throughput is
that of the best number of users who each wait for their answer. In the overload, nobody waits and nobody retries.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from collections import Counter
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import pressure
from cluster import Cluster
from rounds import argument_parser, head, row
from turns import cpu_ms

USERS = (16, 64)
OVERLOAD = 10
HELD = 4000
WARM_UP_S = 5
TIMING = "llama-8b,time-scale=8"
NODE_FLAGS = "--checksum-engine 0 --max-num-seqs 16"
seeds = itertools.count()


async def chat(server: str, output: int = 16) -> int:
    reply = await pressure.post(f"{server}/v1/chat/completions", pressure.chat(next(seeds), 100, output))
    return reply.status


async def throughput(cluster: Cluster, seconds: float, users: int = 0, rate: float = 0) -> float:
    """Answers a second, for so many users or for arrivals at this rate."""
    statuses: Counter[int] = Counter()

    async def ask() -> None:
        statuses.update([await chat(cluster.url)])

    async def user() -> None:
        while True:
            await ask()

    async def arrive() -> None:
        began = time.monotonic()
        while rate:
            tasks.append(asyncio.ensure_future(ask()))
            await asyncio.sleep(began + len(tasks) / rate - time.monotonic())

    tasks = [asyncio.ensure_future(arrive()), *(asyncio.ensure_future(user()) for _ in range(users))]
    await asyncio.sleep(WARM_UP_S)
    before = statuses[200]
    await asyncio.sleep(seconds)
    served = (statuses[200] - before) / seconds
    row(f"{users} users" if users else f"{rate:.0f} requests/s", f"{served:.1f}", dict(statuses))
    return served


async def cpu_share(cluster: Cluster, gateway: str, requests: int, seconds: float) -> float:
    """Of the first gateway, while it has so many long requests."""
    process = cluster.processes["coordinator-1"]
    tasks = [asyncio.ensure_future(chat(gateway, 8000)) for _ in range(requests)]
    while client.metric(process.url("health"), "millrace_requests_running") != requests:
        assert not any(task.done() for task in tasks), "a request has ended"
        await asyncio.sleep(1)

    await asyncio.sleep(WARM_UP_S)
    before = cpu_ms(process.pid)
    await asyncio.sleep(seconds)
    return (cpu_ms(process.pid) - before) / 1000 / seconds


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=20, help="of each measurement")
    args = parser.parse_args()
    pressure.allow_many_files()

    with Cluster(args.bin) as cluster:
        model = pressure.wide_model(cluster.folder / "model")
        gateway = pressure.three_gateways(cluster, model, "decode-1", NODE_FLAGS, TIMING)[0]
        head("Load", "Answers/s", "Statuses")
        best = max(asyncio.run(throughput(cluster, args.seconds, users=users)) for users in USERS)
        overloaded = asyncio.run(throughput(cluster, args.seconds, rate=OVERLOAD * best))
        print(f"\nOverloaded / best: {overloaded / best:.2f}")

        for requests in (USERS[0], HELD):
            share = asyncio.run(cpu_share(cluster, gateway, requests, args.seconds))
            print(f"A gateway with {requests} requests takes {share:.1%} of a core")


if __name__ == "__main__":
    main()
