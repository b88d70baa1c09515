"""Thousands of agents with long histories on real processes: a proxy, three gateways and mock nodes.

Every agent takes one turn in each round. One round kills a gateway while all agents have a request open, and the next
drains and stops a node. The run fails if a request does, or if over 1 % of the histories is computed again. Time is
slowed: turns come as fast as this machine serves them.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import re
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Callable, Sequence

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "agents")]

import pressure
import scripted
from cluster import Cluster
from rounds import argument_parser, head, row
from turns import MESSAGE_TOKENS, cpu_ms

NODES = ("decode-1", "decode-2", "decode-3", "decode-4")
ANSWER_TOKENS = 4
LOSS_MAX = 0.01
# The requests that are open at a time, except in a burst.
CLIENTS = 8
# Each is one token of SmolLM2, so that the pools can be sized before the first request.
WORDS = ["the", "water", "turns", "wheel", "mill", "and", "file", "line", "test", "value", "return", "with", "from"]
TEXTS = [" ".join(random.Random(seed).choices(WORDS, k=MESSAGE_TOKENS - 5)) for seed in range(997)]


class LimitedCluster(Cluster):
    def __init__(self, binaries: Path, gib_by_kind: dict[str, int]) -> None:
        super().__init__(binaries)
        self.gib_by_kind = gib_by_kind

    def launcher(self, name: str) -> list[str]:
        gib = self.gib_by_kind.get(name.split("-")[0])
        return ["prlimit", f"--data={gib << 30}"] if gib else []


class Agent:
    """It keeps no text, since thousands of histories would not fit beside the cluster."""

    def __init__(self, number: int, tokens: int, block_tokens: int) -> None:
        self.number = number
        self.messages = tokens // MESSAGE_TOKENS | 1
        self.block_tokens = block_tokens
        self.history_tokens = 0

    def body(self) -> dict[str, object]:
        roles = itertools.cycle(["user", "assistant"])
        texts = (f"{self.number} {TEXTS[(self.number + at) % len(TEXTS)]}" for at in range(self.messages))
        messages = [{"role": role, "content": text} for role, text in zip(roles, texts)]
        options = {"stream": True, "stream_options": {"include_usage": True}, "ignore_eos": True}
        return {"messages": messages, "max_tokens": ANSWER_TOKENS, **options}

    async def take_turn(self, url: str, totals: Counter[str]) -> None:
        reply = await pressure.post(f"{url}/v1/chat/completions", self.body(), {"x-session-id": str(self.number)})
        if reply.outcome() != "ok":
            print(f"agent {self.number}: {reply.outcome()}", file=sys.stderr)
            totals["failed"] += 1
            return

        usage = json.loads(reply.text.split("data: ")[-2])["usage"]
        totals["history"] += self.history_tokens
        totals["lost"] += max(0, self.history_tokens - usage["prompt_tokens_details"]["cached_tokens"])
        self.history_tokens = usage["prompt_tokens"] // self.block_tokens * self.block_tokens
        self.messages += 2


async def take_turns(url: str, agents: Sequence[Agent], clients: int, fault: Callable[[], None]) -> Counter[str]:
    totals: Counter[str] = Counter()
    waiting = iter(agents)

    async def work() -> None:
        for agent in waiting:
            await agent.take_turn(url, totals)

    await asyncio.gather(asyncio.to_thread(fault), *(work() for _ in range(clients)))
    return totals


def status_mib(pid: int, field: str) -> int:
    return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


class Fleet:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.totals: Counter[str] = Counter()
        self.notes: list[str] = []

    def run(self, name: str, agents: Sequence[Agent], clients: int, fault: Callable[[], None] = lambda: None) -> None:
        began = time.monotonic()
        before = {process.pid: cpu_ms(process.pid) for process in self.cluster.processes.values()}
        totals = asyncio.run(take_turns(self.cluster.url, agents, clients, fault))
        self.totals += totals

        kinds = [[process.pid for process in self.cluster.named(kind)] for kind in ("proxy", "coordinator")]
        turn_ms = [f"{sum(cpu_ms(pid) - before.get(pid, 0) for pid in pids) / len(agents):.1f}" for pids in kinds]
        memory = [[max(status_mib(pid, field) for pid in pids) for field in ("VmRSS", "VmHWM")] for pids in kinds]
        outcome = f"{time.monotonic() - began:.0f}", totals["failed"], f"{totals['lost']:,}"
        row(name, *outcome, *turn_ms, *(f"{now:,}; {peak:,}" for now, peak in memory))

    def kill_gateway(self) -> None:
        """Once it has served some turns of the round."""
        name, metric = "coordinator-2", "millrace_sessions_turns_total"
        turns = self.cluster.metric(name, metric)
        self.cluster.wait("turns", lambda: self.cluster.metric(name, metric) >= turns + 2 * CLIENTS)
        self.cluster.stop(name)

    def drain_node(self) -> None:
        self.notes.append(self.cluster.millctl(f"nodes drain {NODES[0]} --wait --timeout 1800"))
        self.cluster.stop(NODES[0])


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--agents", type=int, default=2000)
    parser.add_argument("--tokens", type=int, nargs=2, default=[30_000, 100_000], help="the range of the first prompts")
    parser.add_argument("--block-size", type=int, default=64)
    parser.add_argument("--gateway-gib", type=int, default=7, help="memory limit of each gateway")
    parser.add_argument("--proxy-gib", type=int, default=3)
    parser.add_argument("--last-rounds", type=int, default=2, help="rounds after the faults")
    args = parser.parse_args()
    pressure.allow_many_files()

    # The first ten have about the mean length of all.
    least, most = args.tokens
    lengths = [least + (most - least) * (number % 10) // 9 for number in range(args.agents)]
    agents = [Agent(number, tokens, args.block_size) for number, tokens in enumerate(lengths)]
    final_tokens = sum(lengths) + args.agents * 2 * MESSAGE_TOKENS * (5 + args.last_rounds)
    blocks = int(1.4 * final_tokens / args.block_size / (len(NODES) - 1))

    with LimitedCluster(args.bin, {"coordinator": args.gateway_gib, "proxy": args.proxy_gib}) as cluster:
        model = scripted.Model(cluster.folder / "model", 2 * most, None, heads=16).folder
        flags = f"--checksum-engine 0 --threads 1 --kv-blocks {blocks} --max-num-batched-tokens 65536"
        timing = "llama-8b,device=h100,time-scale=0.05"
        pressure.three_gateways(cluster, f"{model} --block-size {args.block_size}", " ".join(NODES), flags, timing)

        fleet = Fleet(cluster)
        costs = "Proxy, ms", "Gateways, ms", "Proxy, MiB; peak", "Gateway, MiB; peak"
        head("Round", "Seconds", "Failed", "Tokens computed again", *costs)
        fleet.run("10 agents begin", agents[:10] * 2, 1)
        time.sleep(5)
        for _ in range(3):
            fleet.run("10 agents", agents[:10], CLIENTS)

        random.Random(1).shuffle(agents)
        fleet.run("All begin", agents, CLIENTS)
        fleet.run("All", agents, CLIENTS)
        fleet.run("All at once; a gateway is killed", agents, len(agents), fleet.kill_gateway)
        cluster.restart_stopped()
        cluster.wait_until_ready()
        fleet.run("All; a node is drained", agents, CLIENTS, fleet.drain_node)
        for _ in range(args.last_rounds):
            fleet.run("All", agents, CLIENTS)

    loss = fleet.totals["lost"] / fleet.totals["history"]
    print("", *fleet.notes, f"{fleet.totals['failed']} failed; {loss:.3%} of the history was computed again", sep="\n")
    sys.exit(1 if fleet.totals["failed"] or loss > LOSS_MAX else 0)


if __name__ == "__main__":
    main()
