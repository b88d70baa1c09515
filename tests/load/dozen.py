"""A dozen agents whose histories overflow the KV pools, on real processes: how much history is computed again.

One prefill and two decode nodes sleep for the steps of Llama 8B on an H100, behind three gateways and `millproxy`.
Their storage never fills, and they write after 30 s, as a large pool does. All agents send each turn at once. Exits
with 1 if an answer differs from the mock engine's arithmetic, or if an arm loses more than 0.25 % of the history that
an unbounded cache would hit.

An arm is `plain`, or any of these joined by `+`:
  throttled  storage is read about as fast as the nodes compute, as with Llama 70B on one SSD
  branches   in each later round, a third of the agents start a sub-agent from 60 % of their history
  restart    after the second round, every node and gateway in turn gets SIGTERM and is started again
  shared     the nodes have one shared store instead of their disks
"""

from __future__ import annotations

import argparse
import collections
import json
import random
import re
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import mock_answers
import mock_cluster
from cluster import Cluster, ClusterError
from rounds import argument_parser, head, row
from scripted_agent import Agent, Script, Turn

NODES = ("prefill-1", "decode-1", "decode-2")
GATEWAYS = ("coordinator-1", "coordinator-2", "coordinator-3")
ARMS = ("plain", "throttled", "branches", "restart", "shared")
LOSS_MAX = 0.0025
BLOCK_TOKENS = 16
# These four are divided by --scale.
ANSWER_TOKENS = 16
STEP_TOKENS = 8192
BRANCH_TOKENS = 1300
READ_BYTES_PER_S = 4_000_000
SHORT_LOADS = re.compile(r"^millrace_node_cache_short_load_tokens_total\{(.*)\} ([1-9]\d*)$", re.MULTILINE)


@dataclass
class Run:
    """One arm on a cluster of its own."""

    args: argparse.Namespace
    arm: str
    cluster: Cluster
    turns: list[Turn] = field(default_factory=list)
    # The gateway's record of the attempts of each turn that lost history.
    attempts: dict[str, Any] = field(default_factory=dict)
    # Tokens by node, reason and source.
    short_loads: collections.Counter[str] = field(default_factory=collections.Counter)

    def has(self, feature: str) -> bool:
        return feature in self.arm.split("+")

    def scaled(self, tokens: int) -> int:
        return int(tokens // self.args.scale)

    @property
    def answer_tokens(self) -> int:
        """At least two, so that a decode node has work."""
        return max(2, self.scaled(ANSWER_TOKENS))

    def start(self) -> None:
        args = self.args
        model = self.cluster.folder / "model"
        prompt_tokens_max = self.scaled(args.longest + args.rounds * args.turn_tokens + BRANCH_TOKENS)
        mock_cluster.write_model(model, prompt_tokens_max + args.rounds * self.answer_tokens)
        common = [f"--model={model}", "--dtype=bf16", f"--block-size={BLOCK_TOKENS}"]
        self.cluster.start_coordinators(len(GATEWAYS), common)
        timing = f"llama-8b,device=h100,prompt-scale={args.scale},time-scale={args.time_scale}"
        for name in NODES:
            self.cluster.start_node(name, [*common, *self.node_flags(name)], {"MILLRACE_CHECKSUM_TIMING": timing})
        self.cluster.start_proxy()
        self.cluster.wait_until_ready()

    def node_flags(self, name: str) -> list[str]:
        flags = ["--checksum-engine=0", "--threads=1", "--kv-write-delay=30"]
        flags.append(f"--kv-blocks={self.scaled(self.args.pool) // BLOCK_TOKENS}")
        flags.append(f"--step-tokens={self.scaled(STEP_TOKENS)}")
        if self.has("shared"):
            flags.append(f"--kv-shared={self.cluster.folder / 'shared'}")
        else:
            flags.append(f"--kv-disk={self.cluster.folder / 'kv' / name}")
        if self.has("throttled"):
            flags.append(f"--kv-read-rate={round(READ_BYTES_PER_S / self.args.scale / self.args.time_scale)}")
        return flags

    def converse(self) -> None:
        args = self.args
        script = Script(self.scaled(args.turn_tokens), self.answer_tokens, outlier_share=0, block_tokens=BLOCK_TOKENS)
        system = random.Random(args.seed).choices(mock_answers.TOKENS, k=self.scaled(args.system_tokens))
        agents = []
        for number in range(args.agents):
            tokens = args.shortest + (args.longest - args.shortest) * number // max(1, args.agents - 1)
            agents.append(
                Agent(f"agent {args.seed}.{number}", script, self.scaled(tokens) - script.result_tokens, system)
            )

        self.send(agents)
        for turn in range(1, args.rounds):
            time.sleep(args.pause)
            parents = agents[turn % 3 :: 3] if self.has("branches") else []
            branches = [agent.branch(len(agent.history) * 3 // 5, self.scaled(BRANCH_TOKENS)) for agent in parents]
            self.send(agents + branches)
            if self.has("restart") and turn == 1:
                self.restart()
        for name in NODES:
            self.count_short_loads(name)

    def send(self, agents: list[Agent]) -> None:
        with ThreadPoolExecutor(len(agents)) as pool:
            turns = list(pool.map(lambda agent: agent.send_turn(self.cluster.url), agents))
        self.turns += turns
        # A gateway's restart loses its records.
        for turn in turns:
            if turn.error:
                raise client.ApiError(f"{turn.name}: {turn.error}")
            if turn.lost_tokens > 0:
                record = self.cluster.query(f"requests show {turn.request_id}")["requests"][0]
                self.attempts[turn.name] = record["attempts"]

    def restart(self) -> None:
        for name in (*NODES, *GATEWAYS):
            if name in NODES:
                self.count_short_loads(name)
            process = self.cluster.processes[name]
            if process.stop() != 0 or "unwritten KV blocks" in process.log():
                raise ClusterError(f"{name} did not stop cleanly{process.tail()}")
            self.save_log(name)
            self.cluster.stop(name)
            self.cluster.restart_stopped()
            self.cluster.wait_until_ready()

    def count_short_loads(self, name: str) -> None:
        _, metrics = client.fetch(self.cluster.processes[name].url("health") + "/metrics")
        for labels, tokens in SHORT_LOADS.findall(metrics):
            self.short_loads[labels] += int(tokens)

    def save_log(self, name: str) -> None:
        if self.args.out:
            self.args.out.mkdir(parents=True, exist_ok=True)
            process = self.cluster.processes[name]
            (self.args.out / f"{self.arm}-{name}-{process.pid}.log").write_text(process.log())

    def report(self, seconds: float) -> list[str]:
        """Prints the arm's row, and returns what is wrong."""
        wrong = [turn.name for turn in self.turns if turn.is_wrong]
        losers = [turn for turn in self.turns if turn.lost_tokens > 0]
        known = sum(turn.known_tokens for turn in self.turns)
        lost = sum(turn.lost_tokens for turn in losers)
        from_storage = self.hits("disk") + self.hits("shared")
        shares = [f"{tokens / known:.0%}" for tokens in (self.hits("memory"), from_storage, self.hits("peer"))]
        counts = [len(self.turns), len(wrong), f"{known:,}", f"{lost:,}", f"{lost / known:.3%}"]
        row(self.arm, *counts, ", ".join(shares), f"{seconds:.0f}")
        faults = [f"{self.arm}: wrong answer for {name}" for name in wrong]
        if from_storage == 0:
            faults.append(f"{self.arm}: nothing was read from storage; lower --pool")
        if lost > LOSS_MAX * known:
            faults.append(f"{self.arm}: {lost / known:.2%} of the history was lost")
            losers.sort(key=lambda turn: -turn.lost_tokens)
            faults += [describe_loss(turn, self.attempts[turn.name]) for turn in losers]
            faults += [f"  short loads of {labels}: {tokens} tokens" for labels, tokens in self.short_loads.items()]
        return faults

    def hits(self, tier: str) -> int:
        return sum(turn.stream.timings["cache"][f"{tier}_tokens"] for turn in self.turns if turn.known_tokens > 0)


def describe_loss(turn: Turn, attempts: Any) -> str:
    lines = [f"  {turn.name} lost {turn.lost_tokens} of {turn.known_tokens} tokens"]
    if miss := turn.stream.timings.get("cache_miss"):
        lines.append(f"    the gateway says: {miss['explanation']}")
    for attempt in attempts:
        lines.append(f"    prefill on {attempt['prefill']}, decode on {attempt['decode']}: {attempt['outcome']}")
        lines.append(f"    cached: {json.dumps(attempt['cached'])}")
        plan = {name: value for name, value in attempt["routing"].items() if name != "alternatives"}
        lines.append(f"    plan: {json.dumps(plan)}")
        others = {(other["prefill"], other["cost"]["prefill_us"]) for other in attempt["routing"]["alternatives"]}
        lines.append(f"    other prefill nodes, with their predicted microseconds: {sorted(others)}")
    return "\n".join(lines)


def arm_name(text: str) -> str:
    if not set(text.split("+")) <= set(ARMS):
        raise argparse.ArgumentTypeError(f"expected any of {', '.join(ARMS)}, joined by +")
    return text


def arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    add = parser.add_argument
    add("--arms", nargs="+", type=arm_name, default=ARMS, metavar="ARM", help=f"default: {' '.join(ARMS)}")
    add("--agents", type=int, default=12)
    add("--rounds", type=int, default=4, help="turns of each agent, with its first")
    add("--shortest", type=int, default=60_000, metavar="TOKENS", help="the first agent's history")
    add("--longest", type=int, default=200_000, metavar="TOKENS", help="the last agent's history")
    add("--system-tokens", type=int, default=15_000, help="the prefix that all agents share")
    add("--turn-tokens", type=int, default=700, help="what a turn adds")
    add("--pool", type=int, default=400_000, metavar="TOKENS", help="each node's KV pool")
    add("--pause", type=float, default=1, metavar="SECONDS", help="between rounds")
    add("--scale", type=int, default=1, help="divides all lengths and the pools; steps take as long as before")
    add("--time-scale", type=float, default=1, help="multiplies the time of steps and of throttled reads")
    add("--seed", type=int, default=0, help="of the prompts")
    add("--out", type=Path, help="folder for the processes' logs")
    args = parser.parse_args()
    if min(args.agents, args.scale, args.time_scale) <= 0 or args.rounds < 3 or args.pause < 0:
        parser.error("--agents, --scale and --time-scale must be above 0, --rounds at least 3, and --pause at least 0")
    if not 0 <= args.system_tokens < args.shortest <= args.longest < args.pool:
        parser.error("expected --system-tokens < --shortest <= --longest < --pool")
    if min(args.shortest // BLOCK_TOKENS, args.turn_tokens) < args.scale:
        parser.error("--scale leaves a history without a block, or a turn without a token")
    return args


def main() -> None:
    args = arguments()
    counts = ["Turns", "Wrong answers", "History, tokens", "Lost, tokens", "Lost"]
    head("Arm", *counts, "Hits in memory, storage, peers", "Seconds")
    faults = []
    for arm in args.arms:
        began = time.monotonic()
        with Cluster(args.bin) as cluster:
            run = Run(args, arm, cluster)
            try:
                run.start()
                run.converse()
            finally:
                for name in cluster.processes:
                    run.save_log(name)
        faults += run.report(time.monotonic() - began)
    if faults:
        sys.exit("\n".join(faults))


if __name__ == "__main__":
    main()
