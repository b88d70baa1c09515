"""Agents with long histories, whose every answer is compared with the mock engine's arithmetic. None retries."""

from __future__ import annotations

import contextlib
import json
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace

# It extends the path for the modules below.
from hosts import BLOCK_TOKENS, Hosts  # isort: skip

import client
import scripted_agent
from scripted_agent import Script, Turn

HISTORY_TOKENS = (60_000, 68_000, 76_000, 84_000, 92_000, 100_000)
# The tests bound the tokens that a fault loses, so their turns are alike.
STEADY = Script(outlier_share=0)
ANSWER_TOKENS = STEADY.answer_tokens


class Agent(scripted_agent.Agent):
    """Notes its turns in the cluster's log."""

    def __init__(self, cluster: Hosts, name: str, history_tokens: int, script: Script = STEADY) -> None:
        super().__init__(name, replace(script, layers=cluster.layout.layers, block_tokens=BLOCK_TOKENS), history_tokens)
        self.cluster = cluster
        self.wake = threading.Event()

    def take_turn(self, answer_tokens: int | None = None) -> None:
        turn = self.send_turn(self.cluster.url, answer_tokens)
        outcome = turn.error or json.dumps(turn.stream.timings)
        self.cluster.note(f"{self.name}: {len(self.history)} tokens, stall {turn.stall_s:.1f} s, {outcome}")


@dataclass
class Outcome:
    """What the turns of a period came to."""

    turns: list[Turn] = field(default_factory=list)
    history_tokens: int = 0
    # What nodes computed beyond the turns' new tokens.
    recomputed_tokens: int = 0

    def errors(self) -> list[str]:
        return [turn.error for turn in self.turns if turn.error]

    def wrong_answers(self) -> int:
        return sum(turn.is_wrong for turn in self.turns)

    def __str__(self) -> str:
        # A session's first turn waits for its whole prompt, with or without a fault.
        stall_s = max(turn.stall_s for turn in self.turns if turn.known_tokens > 0)
        return (
            f"{len(self.turns)} turns, {len(self.errors())} failed, {self.wrong_answers()} wrong, "
            f"stall {stall_s:.1f} s, {self.recomputed_tokens:,} tokens computed again"
        )


class Agents:
    """Six agents."""

    def __init__(self, cluster: Hosts, script: Script = STEADY) -> None:
        self.cluster = cluster
        self.all = [Agent(cluster, f"agent-{at}", tokens, script) for at, tokens in enumerate(HISTORY_TOKENS, 1)]
        self.stopping = False
        self.newcomer = Agent(cluster, "newcomer", HISTORY_TOKENS[0])
        self.is_newcomer_waiting = False
        self.pool = ThreadPoolExecutor(len(self.all) + 1)
        self.newcomer_turn: Future[None] | None = None

    def add_newcomer(self) -> str:
        """Starts a session whose history is on one node only, and gives that node. Its second turn follows `hurry`.

        KV transfers soon copy the others' histories to several nodes, so that a silent node would cost them little.
        """
        self.wait_for_newcomer()
        self.newcomer.start_session()
        # An answer of one token needs no decode node.
        self.newcomer.take_turn(answer_tokens=1)
        turn = self.newcomer.turns[-1]
        if turn.error:
            raise client.ApiError(turn.error)
        self.is_newcomer_waiting = True
        return str(turn.stream.timings["prefill"]["node"])

    def wait_for_newcomer(self) -> None:
        if self.newcomer_turn:
            self.newcomer_turn.result()

    def take_turns(self) -> list[Turn]:
        """One turn of each agent, all at once."""
        list(self.pool.map(Agent.take_turn, self.all))
        return [agent.turns[-1] for agent in self.all]

    def hurry(self) -> None:
        """Ends every pause, so that turns meet a short fault."""
        if self.is_newcomer_waiting:
            self.is_newcomer_waiting = False
            self.newcomer_turn = self.pool.submit(self.newcomer.take_turn)
        for agent in self.all:
            agent.wake.set()

    def wait_for_turns(self, count: int = 1) -> None:
        """Until each agent has finished so many turns that began after this call."""
        now = time.monotonic()

        def is_done(agent: Agent) -> bool:
            return len(agent.turns) >= count and agent.turns[-count].began > now

        self.cluster.wait("a turn of each agent", lambda: all(map(is_done, self.all)))

    @contextlib.contextmanager
    def running(self) -> Iterator[Outcome]:
        """The agents work during the block, and for one more turn. The outcome is filled in after that."""
        outcome = Outcome()
        computed_before = self.cluster.computed()
        everyone = [*self.all, self.newcomer]
        for agent in everyone:
            agent.turns.clear()
        self.stopping = False
        loops = [self.pool.submit(self.converse, agent) for agent in self.all]
        try:
            yield outcome
            self.wait_for_turns()
        finally:
            self.stopping = True
            self.hurry()
        for loop in loops:
            loop.result()
        self.wait_for_newcomer()
        outcome.turns = [turn for agent in everyone for turn in agent.turns]
        outcome.history_tokens = sum(len(agent.history) for agent in self.all)
        needed_tokens = sum(turn.needed_tokens for turn in outcome.turns)
        outcome.recomputed_tokens = self.cluster.computed() - computed_before - needed_tokens

    def converse(self, agent: Agent) -> None:
        agent.wake.clear()
        while not self.stopping:
            agent.take_turn()
            agent.wake.wait(agent.pause_s())
            agent.wake.clear()
