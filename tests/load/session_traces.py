"""Recorded agent sessions of one length, as a trace for a closed loop.

The source is a table with a row for each request: `session`, `agent` (0 is the main one), `time_s`, `input_tokens`,
`output_tokens` and `think_s`, the pause before the request. The first `common_blocks` blocks of 64 tokens are those
of the data row `base_row` (from 0; -1 for none), and the rest of the prompt is new.
"""

from __future__ import annotations

import csv
import itertools
import json
import math
import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from sizing_traces import BLOCK_TOKENS

SOURCE = "claude_code_sessions.csv"
SOURCE_BLOCK_TOKENS = 64
HALVES = ("tuning", "held-out")
TURNS = 20
# A recording is cut before its first request that exceeds Llama's context.
CONTEXT_TOKENS = 131_000
# Recordings get random starts within an hour. The tuning half is the first sessions that end within that hour.
HOUR_S = 3600
TUNING_SESSIONS = 96


@dataclass(frozen=True)
class Turn:
    at_s: float
    pause_s: float
    input_length: int
    output_length: int
    hash_ids: list[int]


def recording(rows: list[tuple[int, dict[str, str]]], start_s: float, ids: Iterator[int]) -> list[list[Turn]]:
    """The turns of each agent of one recording. `rows` have their numbers in the table."""
    prompts: dict[int, list[int]] = {-1: []}
    agents: dict[str, list[Turn]] = {}
    for number, row in rows:
        tokens = int(row["input_tokens"])
        output = max(1, int(row["output_tokens"]))
        if tokens + output > CONTEXT_TOKENS:
            break
        common_tokens = min(tokens, int(row["common_blocks"]) * SOURCE_BLOCK_TOKENS)
        shared = prompts[int(row["base_row"])][: common_tokens // BLOCK_TOKENS]
        prompts[number] = [*shared, *itertools.islice(ids, math.ceil(tokens / BLOCK_TOKENS) - len(shared))]
        turn = Turn(start_s + float(row["time_s"]), float(row["think_s"]), tokens, output, prompts[number])
        agents.setdefault(row["agent"], []).append(turn)
    return list(agents.values())


def prompt_lengths(turns: list[Turn]) -> tuple[int, ...]:
    return tuple(turn.input_length for turn in turns)


def read(folder: Path, half: str) -> list[list[Turn]]:
    """The first `TURNS` turns of each session of a half that has so many, in the order of their starts."""
    path = folder / SOURCE
    draws = random.Random(1)
    ids = itertools.count()
    sessions: list[list[Turn]] = []
    try:
        with path.open(newline="") as file:
            for _, rows in itertools.groupby(enumerate(csv.DictReader(file)), lambda row: row[1]["session"]):
                agents = recording(list(rows), draws.uniform(0, HOUR_S), ids)
                sessions += [turns[:TURNS] for turns in agents if len(turns) >= TURNS]
    except (OSError, KeyError, TypeError, ValueError) as error:
        sys.exit(f"{path} is no table of sessions: {type(error).__name__}: {error}")
    sessions.sort(key=lambda turns: turns[0].at_s)
    chosen = [turns for turns in sessions if turns[-1].at_s <= HOUR_S][:TUNING_SESSIONS]
    if half == "held-out":
        # Some recordings begin with the same turns, and none of those is held out.
        tuned_on = set(map(prompt_lengths, chosen))
        chosen = [turns for turns in sessions if prompt_lengths(turns) not in tuned_on]
    if not chosen:
        sys.exit(f"{path} has no session of {TURNS} turns for the {half} half")
    return chosen


def text(sessions: list[list[Turn]], count: int, pause_max_s: float) -> str:
    """A trace of `count` sessions. Beyond the given ones it starts over, with new block hashes."""
    ids = 1 + max(block for turns in sessions for turn in turns for block in turn.hash_ids)
    lines = []
    for session in range(count):
        lap, at = divmod(session, len(sessions))
        for turn in sessions[at]:
            row = {
                # A closed loop takes only the order from these.
                "timestamp": round(1000 * (lap * 2 * HOUR_S + turn.at_s)),
                "input_length": turn.input_length,
                "output_length": turn.output_length,
                "hash_ids": [lap * ids + block for block in turn.hash_ids],
                "session": session,
                "delay_ms": round(1000 * min(turn.pause_s, pause_max_s)),
            }
            lines.append(json.dumps(row) + "\n")
    return "".join(lines)
