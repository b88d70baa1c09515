"""The agent of the Python suites. Each turn adds a tool result to its history, and its answer is checked against the
mock engine's arithmetic. It never retries."""

from __future__ import annotations

import http.client
import json
import random
import time
from dataclasses import dataclass, field
from typing import Sequence

import client
import mock_answers

# How much larger a large tool result is than the others, and how much longer a long pause.
OUTLIER_FACTOR = 16


@dataclass(frozen=True)
class Script:
    result_tokens: int = 700
    answer_tokens: int = 4
    pause_s: tuple[float, float] = (1, 3)
    # The share of large tool results, and that of long pauses.
    outlier_share: float = 0.1
    # Of the model and the cluster.
    layers: int = mock_answers.LAYERS
    block_tokens: int = 16


@dataclass
class Turn:
    """One streamed request and its outcome."""

    name: str = ""
    # The tokens that an unbounded cache would hit, and those that nodes must compute in any case.
    known_tokens: int = 0
    needed_tokens: int = 0
    began: float = field(default_factory=time.monotonic)
    stream: client.Stream = field(default_factory=client.Stream)
    request_id: str = ""
    cached_tokens: int = 0
    error: str = ""
    is_wrong: bool = False

    @property
    def stall_s(self) -> float:
        """The longest wait for a token."""
        times = [self.began, *self.stream.times]
        return max((later - earlier for earlier, later in zip(times, times[1:])), default=0)

    @property
    def lost_tokens(self) -> int:
        """The history that was computed again."""
        computed = max(0, self.known_tokens - self.cached_tokens) + self.stream.timings["recomputed_tokens"]
        return int(min(computed, self.known_tokens))

    def send(self, server: str, prompt: list[int], tokens: int, layers: int) -> None:
        body = {**client.GREEDY, "prompt": prompt, "max_tokens": tokens, "millrace_timings": True}
        try:
            for event in client.events(f"{server}/v1/completions", {**body, "stream_options": {"include_usage": True}}):
                if "error" in event:
                    raise client.ApiError(json.dumps(event))
                self.stream.add(event)
                if usage := event.get("usage"):
                    self.request_id = event["id"]
                    self.cached_tokens = usage["prompt_tokens_details"]["cached_tokens"]
        except (client.ApiError, OSError, http.client.HTTPException) as error:
            self.error = repr(error)

        received = len(self.stream.ids)
        if received < tokens and not self.error:
            self.error = f"the stream ended after {received} of {tokens} tokens"
        self.is_wrong = self.stream.ids != mock_answers.answer(prompt, tokens, layers)[:received]


class Agent:
    """Its name seeds its tokens and its pauses."""

    def __init__(self, name: str, script: Script, first_tokens: int, system: Sequence[int] = ()) -> None:
        self.name = name
        self.script = script
        self.first_tokens = first_tokens
        self.system = system
        self.random = random.Random(name)
        self.turns: list[Turn] = []
        self.start_session()

    def start_session(self) -> None:
        self.history = [*self.system, *self.text(self.first_tokens - len(self.system))]
        self.computed_tokens = 0

    def rewind(self) -> None:
        """Goes back to the history that the session began with."""
        del self.history[self.first_tokens :]
        self.computed_tokens = min(self.computed_tokens, self.first_tokens)

    def branch(self, shared_tokens: int, own_tokens: int) -> Agent:
        """A sub-agent, which starts from a part of this history."""
        name = f"branch {len(self.turns)} of {self.name}"
        agent = Agent(name, self.script, shared_tokens + own_tokens, self.history[:shared_tokens])
        agent.computed_tokens = shared_tokens
        return agent

    def text(self, tokens: int) -> list[int]:
        return self.random.choices(mock_answers.TOKENS, k=tokens)

    def tool_result(self) -> list[int]:
        return self.text(self.script.result_tokens * self.factor())

    def pause_s(self) -> float:
        return self.random.uniform(*self.script.pause_s) * self.factor()

    def factor(self) -> int:
        return OUTLIER_FACTOR if self.random.random() < self.script.outlier_share else 1

    def send_turn(self, server: str, answer_tokens: int | None = None) -> Turn:
        answer_tokens = answer_tokens or self.script.answer_tokens
        prompt = self.history + self.tool_result()
        known_tokens = self.computed_tokens - self.computed_tokens % self.script.block_tokens
        # The last token of an answer is never computed.
        computed_tokens = len(prompt) + answer_tokens - 1

        turn = Turn(f"{self.name}, turn {len(self.turns)}", known_tokens, computed_tokens - known_tokens)
        turn.send(server, prompt, answer_tokens, self.script.layers)
        if not turn.error:
            self.history = prompt + turn.stream.ids
            self.computed_tokens = computed_tokens
        self.turns.append(turn)
        return turn
