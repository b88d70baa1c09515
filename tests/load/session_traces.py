"""Recorded agent sessions, whole or cut to one length, as a trace for a closed loop.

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
from dataclasses import dataclass, replace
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
WHOLE_PAUSE_MAX_S = 300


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


def published(path: Path, ids: Iterator[int]) -> list[Turn]:
    """The main agent's turns in one of kv-cache-tester's files."""
    session = json.loads(path.read_text())
    step = BLOCK_TOKENS // session["block_size"]
    known: dict[tuple[int, ...], int] = {}
    turns = []
    for request in session["requests"]:
        if request.get("type") == "subagent":
            continue
        tokens = request["in"]
        output = max(1, request["out"])
        if tokens + output > CONTEXT_TOKENS:
            break
        blocks: list[int] = []
        for at in range(min(tokens // BLOCK_TOKENS, len(request["hash_ids"]) // step)):
            content = (*blocks[-1:], *request["hash_ids"][at * step : (at + 1) * step])
            blocks.append(known.setdefault(content, next(ids)))
        blocks += itertools.islice(ids, math.ceil(tokens / BLOCK_TOKENS) - len(blocks))
        turns.append(Turn(request["t"], request.get("think_time") or 0, tokens, output, blocks))
    return turns


def main_agents(folder: Path) -> Iterator[list[Turn]]:
    """The main agent's turns in each recording of the folder's table, or else of its JSON files."""
    ids = itertools.count()
    path = folder / SOURCE
    try:
        if path.exists():
            with path.open(newline="") as file:
                for _, rows in itertools.groupby(enumerate(csv.DictReader(file)), lambda row: row[1]["session"]):
                    yield from recording(list(rows), 0, ids)[:1]
        else:
            for path in sorted(folder.glob("*.json")):
                yield published(path, ids)
    except (OSError, KeyError, TypeError, ValueError, ZeroDivisionError) as error:
        sys.exit(f"{path} is no recording of sessions: {type(error).__name__}: {error}")


def whole(folder: Path, count: int, *, seed: int, output_scale: float, pause_scale: float) -> str:
    """A trace of `count` recordings, each until it exceeds the context. Seed 1 takes the first, seed 2 the next."""

    def scaled(turn: Turn) -> Turn:
        output = max(1, round(turn.output_length * output_scale))
        return replace(turn, at_s=0, pause_s=turn.pause_s * pause_scale, output_length=output)

    recordings = [turns for turns in main_agents(folder) if turns]
    if not recordings:
        sys.exit(f"{folder} has no sessions, in {SOURCE} or in JSON files")
    first = (seed - 1) * count % len(recordings)
    chosen = (recordings[first:] + recordings[:first])[:count]
    sessions = [list(map(scaled, turns)) for turns in chosen]
    return text(sessions, count, WHOLE_PAUSE_MAX_S * pause_scale)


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
