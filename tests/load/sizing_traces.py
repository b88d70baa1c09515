"""The loads of the benchmarks on mock nodes, as traces of any length at one request a second.

A load that is longer than its source starts over with new block hashes, so no prefix hit is invented.
The shifting and bursty loads have phases of a fixed length, so a longer run has more phases and not easier ones.
"""

from __future__ import annotations

import csv
import datetime
import itertools
import json
import random
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path

LOADS = ("agent", "conversation", "summarisation", "shifting", "bursty", "sessions", "code", "swing")
BLOCK_TOKENS = 512
SHIFT_REQUESTS = 1000
BURST_REQUESTS = 200
BURST_RATE = 4
SWING_REQUESTS = 500
# The loads that replay a file at its own times.
RECORDED = {
    "agent": "generated_agent_sessions.jsonl",
    "sessions": "claude_code_mix.jsonl",
    "conversation": "mooncake_conversation_head.jsonl",
}
CODE = "generated_code_bursts.csv"


@dataclass(frozen=True)
class Request:
    """A line of a trace in Mooncake's form."""

    timestamp: float
    input_length: int
    output_length: int
    hash_ids: list[int]


def table(path: Path) -> list[dict[str, str]]:
    with path.open() as file:
        return list(csv.DictReader(file))


def lengths(rows: list[dict[str, str]], prompt: str, output: str) -> Iterator[tuple[int, int]]:
    return itertools.cycle([(int(row[prompt]), int(row[output])) for row in rows])


def timed(rows: list[dict[str, str]]) -> Iterator[Request]:
    """A table with Azure's columns again and again, at its recorded times."""
    times = [datetime.datetime.fromisoformat(row["TIMESTAMP"][:26]).timestamp() * 1000 for row in rows]
    lap_ms = (times[-1] - times[0]) * (1 + 1 / len(times))
    shapes = ((*shape, 1.0) for shape in lengths(rows, "ContextTokens", "GeneratedTokens"))
    for at, request in enumerate(unshared(shapes)):
        yield replace(request, timestamp=at // len(rows) * lap_ms + times[at % len(rows)])


def swinging(loads: list[Iterator[Request]]) -> Iterator[Request]:
    """The loads by turns, at one Poisson rate."""
    draws, at_ms = random.Random(2), 0.0
    for at in itertools.count():
        turn = at // SWING_REQUESTS % len(loads)
        request, at_ms = next(loads[turn]), at_ms + 1000 * draws.expovariate(1)
        yield replace(request, timestamp=at_ms, hash_ids=[len(loads) * block + turn for block in request.hash_ids])


def unshared(shapes: Iterable[tuple[int, int, float]]) -> Iterator[Request]:
    """Prompts that share nothing. Each shape is input tokens, output tokens and a Poisson arrival rate."""
    draws, ids, at_ms = random.Random(1), itertools.count(), 0.0
    for prompt, output, rate in shapes:
        at_ms += 1000 * draws.expovariate(rate)
        yield Request(at_ms, prompt, output, list(itertools.islice(ids, -(-prompt // BLOCK_TOKENS))))


def recorded(path: Path) -> Iterator[Request]:
    """A trace again and again. Requests of one timestamp are spread until the next, as by `--spread`."""
    rows = [json.loads(line) for line in path.read_text().splitlines()]
    groups = [list(group) for _, group in itertools.groupby(rows, lambda row: row["timestamp"])]
    times = [group[0]["timestamp"] for group in groups]
    times.append(times[-1] + (times[-1] - times[0]) / len(times))
    ids = 1 + max(max(row["hash_ids"]) for row in rows)
    for lap in itertools.count():
        for group, begin, end in zip(groups, times, times[1:]):
            for at, row in enumerate(group):
                at_ms = lap * (times[-1] - times[0]) + begin + (end - begin) * at / len(group)
                hashes = [lap * ids + block for block in row["hash_ids"]]
                yield Request(at_ms, row["input_length"], row["output_length"], hashes)


def endless(folder: Path, load: str) -> Iterator[Request]:
    if load in RECORDED:
        return recorded(folder / RECORDED[load])
    if load == "code":
        return timed(table(folder / CODE))
    if load == "swing":
        return swinging([endless(folder, part_load) for part_load in ("agent", "summarisation")])
    if load == "bursty":
        chats = lengths(table(folder / "AzureLLMInferenceTrace_conv.csv"), "ContextTokens", "GeneratedTokens")
        return unshared((*chat, BURST_RATE if at // BURST_REQUESTS % 2 else 1) for at, chat in enumerate(chats))
    rows = table(folder / "vidur_arxiv_summarization_lengths.csv")
    papers = lengths(rows, "num_prefill_tokens", "num_decode_tokens")
    if load == "summarisation":
        return unshared((*paper, 1) for paper in papers)
    # Long outputs come first, so that every phase of long prompts, the first too, meets sequences that still decode.
    return unshared(
        (2 * prompt, 16, 1) if at // SHIFT_REQUESTS % 2 else (prompt // 8 + 1, prompt // 2 + 1, 1)
        for at, (prompt, _) in enumerate(papers)
    )


def trace(folder: Path, load: str, count: int) -> list[Request]:
    """So many requests that come at one a second."""
    requests = list(itertools.islice(endless(folder, load), count))
    begin = requests[0].timestamp
    scale = 1000 * count / (requests[-1].timestamp - begin)
    return [replace(request, timestamp=round((request.timestamp - begin) * scale, 3)) for request in requests]


def text(requests: list[Request]) -> str:
    return "".join(json.dumps(asdict(request)) + "\n" for request in requests)
