"""The HTTP client of the tests and benchmarks. It never uses a proxy, and never repeats a request."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.request
from dataclasses import dataclass, field
from typing import Any, Iterator, Mapping

# Only a server that hangs takes this long.
TIMEOUT_S = 600
GREEDY = {"model": "model", "temperature": 0, "ignore_eos": True, "return_token_ids": True}
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class ApiError(RuntimeError):
    """A response with another status than 200."""


@dataclass
class Stream:
    """An answer's tokens, the time at which each came, and its `millrace` timings if they were asked for."""

    ids: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    timings: dict[str, Any] = field(default_factory=dict)

    def add(self, event: Any) -> None:
        ids = [token for choice in event.get("choices", []) for token in choice.get("token_ids") or []]
        self.ids += ids
        self.times += [time.monotonic()] * len(ids)
        self.timings = event.get("millrace") or self.timings


def send(url: str, body: Any = None, headers: Mapping[str, str] | None = None, timeout_s: float = TIMEOUT_S) -> Any:
    """The open response, whatever its status. A body is posted as JSON, unless it is bytes already."""
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **(headers or {})})
    try:
        return OPENER.open(request, timeout=timeout_s)
    except urllib.error.HTTPError as error:
        return error


def send_ok(url: str, body: Any = None, headers: Mapping[str, str] | None = None, timeout_s: float = TIMEOUT_S) -> Any:
    response = send(url, body, headers, timeout_s)
    if response.status != 200:
        with response:
            raise ApiError(f"{url}: {response.status} {response.read().decode()}")
    return response


def fetch(url: str, body: Any = None, headers: Mapping[str, str] | None = None) -> tuple[int, str]:
    with send(url, body, headers) as response:
        return response.status, response.read().decode()


def ask(url: str, body: Any = None, headers: Mapping[str, str] | None = None, timeout_s: float = TIMEOUT_S) -> Any:
    with send_ok(url, body, headers, timeout_s) as response:
        return json.load(response)


def events(url: str, body: Mapping[str, Any], headers: Mapping[str, str] | None = None) -> Iterator[Any]:
    """Asks for a stream, and gives its events as they come. Closing the iterator disconnects."""
    with send_ok(url, {**body, "stream": True}, headers) as response:
        yield from (json.loads(line[5:]) for line in response if line.startswith(b"data: {"))


def stream(url: str, body: Mapping[str, Any]) -> Stream:
    got = Stream()
    for event in events(url, {**body, "return_token_ids": True}):
        got.add(event)
    return got


def complete(server: str, prompt: object, tokens: int, **fields: object) -> Any:
    """A greedy completion of exactly so many tokens, with its choices in order."""
    answer = ask(f"{server}/v1/completions", {**GREEDY, "prompt": prompt, "max_tokens": tokens, **fields})
    answer["choices"].sort(key=lambda choice: choice["index"])
    return answer


def metric(server: str, name: str, label: str = "") -> float:
    """The sum of a metric over its series, or over those that have a `label` such as `role="decode"`."""
    with send_ok(f"{server}/metrics") as response:
        samples = [line.replace("{", " ").split() for line in response.read().decode().splitlines() if label in line]
    return sum(float(sample[-1]) for sample in samples if sample[:1] == [name])


def bearer(key: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key}"}
