"""The turns of generated agent sessions, for a model of `scripted_model.py`.

An answer is a part of the model's chain. The prompt before it quotes runs of that answer, as a file that is being
edited does, and that decides how much a draft from the context can find.
"""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import NamedTuple

TURNS = 4
# So many words of the chain are never part of an answer. Histories and the rest of each prompt are made of them.
FILLER_WORDS = 8000


class Kind(NamedTuple):
    """The tokens of a turn, and the mean lengths of its answer's quoted runs and of the new text between them."""

    new_tokens: int
    answer_tokens: int
    run_tokens: float
    gap_tokens: float


# The median recorded turn has 731 new tokens.
KINDS = {"edits": Kind(731, 256, 24, 2), "tools": Kind(731, 96, 8, 3), "prose": Kind(200, 192, 2, 12)}


class Turn(NamedTuple):
    new_tokens: list[int]
    answer_tokens: list[int]
    answer: str


class Scripts:
    """Writes sessions. No two share an answer, since some servers draft from other requests' text."""

    def __init__(self, chain: Path) -> None:
        words: list[tuple[int, str]] = json.loads(chain.read_text())
        self.filler = [token for token, _ in words[:FILLER_WORDS]]
        self.unused = words[FILLER_WORDS:]
        self.draw = random.Random(0)

    def history(self, tokens: int) -> list[int]:
        return self.draw.choices(self.filler, k=tokens)

    def session(self, kind: Kind) -> list[Turn]:
        return [self.turn(kind) for _ in range(TURNS)]

    def turn(self, kind: Kind) -> Turn:
        if len(self.unused) <= kind.answer_tokens:
            raise ValueError("the model's vocabulary has no words left for so many rounds")
        (cue, _), *words = self.unused[: 1 + kind.answer_tokens]
        del self.unused[: 1 + kind.answer_tokens]
        answer = [token for token, _ in words]

        # Another word follows each run, so a draft that goes on past its end is wrong.
        quotes: list[int] = []
        start = self.length(kind.gap_tokens)
        while start < len(answer):
            end = start + self.length(kind.run_tokens)
            quotes += answer[start:end] + self.history(1)
            start = end + self.length(kind.gap_tokens)

        prompt = [*quotes, *self.history(kind.new_tokens - len(quotes) - 1), cue]
        return Turn(prompt, answer, "".join(text for _, text in words))

    def length(self, mean: float) -> int:
        return 1 + round(self.draw.expovariate(1 / (mean - 1)))
