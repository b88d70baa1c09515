"""Recorded agent sessions as a template sees them that drops earlier reasoning at a new question.

The source is the table of `session_traces`, whose column `stop` is `end_turn` for a final answer. The turn after a
final answer is a new question. It shares its prompt only up to the end of the previous question, and the tool loop
between the two gets new block hashes. Lengths stay as recorded, because the table does not say what was reasoning.
"""

from __future__ import annotations

import csv
import itertools
import json
import math
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from session_traces import CONTEXT_TOKENS, SOURCE, SOURCE_BLOCK_TOKENS

# The classes of turns. `millload simulate` puts a breakpoint at the end of a session's last `question`.
FIRST = "first"
QUESTION = "question"
TOOL = "tool"


@dataclass(frozen=True)
class Turn:
    cls: str
    pause_s: float
    input_length: int
    output_length: int
    hash_ids: list[int]
    # The whole blocks up to the end of the last question.
    question_blocks: int
    is_final: bool


def recording(rows: list[tuple[int, dict[str, str]]], block_tokens: int, ids: Iterator[int]) -> list[list[Turn]]:
    """The turns of each agent of one recording. `rows` have their numbers in the table."""
    by_row: dict[int, Turn] = {}
    agents: dict[str, list[Turn]] = {}
    for number, row in rows:
        tokens = int(row["input_tokens"])
        output = max(1, int(row["output_tokens"]))
        if tokens + output > CONTEXT_TOKENS:
            break
        turns = agents.setdefault(row["agent"], [])
        cls = FIRST if not turns else QUESTION if turns[-1].is_final else TOOL
        base = by_row.get(int(row["base_row"]))
        shared: list[int] = []
        question_blocks = tokens // block_tokens
        if base:
            common_tokens = min(tokens, base.input_length, int(row["common_blocks"]) * SOURCE_BLOCK_TOKENS)
            shared = base.hash_ids[: common_tokens // block_tokens]
            if cls == QUESTION:
                shared = shared[: base.question_blocks]
            elif cls == TOOL and len(shared) >= base.question_blocks:
                question_blocks = base.question_blocks
        hash_ids = [*shared, *itertools.islice(ids, math.ceil(tokens / block_tokens) - len(shared))]
        turn = Turn(cls, float(row["think_s"]), tokens, output, hash_ids, question_blocks, row["stop"] == "end_turn")
        by_row[number] = turn
        turns.append(turn)
    return list(agents.values())


def read(folder: Path, block_tokens: int, turns_min: int = 2) -> list[list[Turn]]:
    """The sessions of at least `turns_min` turns, in the table's order. A hash id stands for `block_tokens` tokens."""
    path = folder / SOURCE
    ids = itertools.count()
    sessions: list[list[Turn]] = []
    try:
        with path.open(newline="") as file:
            for _, rows in itertools.groupby(enumerate(csv.DictReader(file)), lambda row: row[1]["session"]):
                sessions += [turns for turns in recording(list(rows), block_tokens, ids) if len(turns) >= turns_min]
    except (OSError, KeyError, TypeError, ValueError) as error:
        sys.exit(f"{path} is no table of sessions: {type(error).__name__}: {error}")
    if not sessions:
        sys.exit(f"{path} has no session of {turns_min} turns")
    return sessions


def text(sessions: list[list[Turn]], pause_max_s: float) -> str:
    """A trace for a closed loop, which takes only the order of the sessions from its timestamps."""
    lines: list[str] = []
    for session, turns in enumerate(sessions):
        for turn in turns:
            row = {
                "timestamp": len(lines),
                "input_length": turn.input_length,
                "output_length": turn.output_length,
                "hash_ids": turn.hash_ids,
                "session": session,
                "delay_ms": round(1000 * min(turn.pause_s, pause_max_s)),
                "cls": turn.cls,
            }
            lines.append(json.dumps(row, separators=(",", ":")) + "\n")
    return "".join(lines)
