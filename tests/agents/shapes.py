"""Describes an agent's requests without their text, for the generators of workloads."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from relay import Exchange

ID_HEADER_ENDINGS = ("session-id", "agent-id", "thread-id", "session-affinity")


def write(path: Path, exchanges: list[Exchange]) -> None:
    """One line for each request. Ids become numbers, in the order of their first use."""
    numbers: dict[str, int] = {}
    lines = []
    for exchange in exchanges:
        headers = {name: value for name, value in exchange.headers.items() if name.endswith(ID_HEADER_ENDINGS)}
        ids = {name: numbers.setdefault(value, len(numbers) + 1) for name, value in sorted(headers.items())}
        at_s = round(exchange.started - exchanges[0].started, 1)
        lines.append(json.dumps({"kind": exchange.kind, "at_s": at_s, "ids": ids, **describe(exchange)}) + "\n")
    path.write_text("".join(lines))


def describe(exchange: Exchange) -> dict[str, Any]:
    body = exchange.body
    try:
        counts: tuple[int | None, int | None] = exchange.prompt_counts()
    except IndexError:
        # The request was refused or cancelled.
        counts = (None, None)
    return {
        "status": exchange.status,
        "prompt_tokens": counts[0],
        "cached_tokens": counts[1],
        "max_tokens": body.get("max_tokens") or body.get("max_output_tokens"),
        "stream": body.get("stream", False),
        "tools": len(body.get("tools", [])),
        "messages": len(exchange.messages),
        "cache_marks": dict(cache_marks(body, "")),
    }


def cache_marks(value: Any, path: str) -> Iterator[tuple[str, str]]:
    """The place and the lifetime of each `cache_control`."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from cache_marks(item, f"{path}[{index}]")
    elif isinstance(value, dict):
        if "cache_control" in value:
            yield path.lstrip("."), value["cache_control"].get("ttl", "5m")
        for name, item in value.items():
            yield from cache_marks(item, f"{path}.{name}")
