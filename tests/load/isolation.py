"""One tenant's longest gap between tokens while another does the worst that the limits allow.

Starts a cluster with the tiny Llama and a tokenizer of bytes. The victim streams all the time. The abuser has no
tenant limits, and runs each case in turn from several connections. Exits with 1 if a gap reaches the aim or a
request of the victim fails.
"""

from __future__ import annotations

import itertools
import multiprocessing
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import Cluster, copy_model
from rounds import argument_parser, head, row

CONTEXT, AIM_S, VICTIM_TOKENS = 8192, 0.5, 500
ONE_NODE = ["--coordinators", "1", "--prefill", "0", "--decode", "1", "--model-name", "model"]
Body = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """`body` gets a number that no other request has, so that caches do not help."""

    body: Callable[[int], Body]
    connections: int = 4
    path: str = "/v1/completions"
    reads: bool = True


def long_prompt(number: int, tokens: int) -> Body:
    return {"prompt": [5 + at % 250 for at in range(tokens)], "cache_salt": str(number)}


def schema(number: int, properties: int) -> Body:
    return {"type": "object", "properties": {f"k{number}_{key}": {"type": "string"} for key in range(properties)}}


def words(number: int, count: int) -> list[str]:
    return [f"{(number * count + word) * 2654435761 % 10**7:07}" for word in range(count)]


def tools(number: int) -> Body:
    functions = [{"name": f"f{tool}", "parameters": schema(number, 16)} for tool in range(512)]
    listed = [{"type": "function", "function": function} for function in functions]
    return {"messages": [{"role": "user", "content": "Hi"}], "tools": listed, "tool_choice": "required"}


REQUEST: Body = {"model": "model", "prompt": "Hello", "max_tokens": 20}
LONG: Body = {"max_tokens": 2000, "ignore_eos": True}
AMBIGUOUS = "start: e\ne: e e | e e e | /[a-z ]/"
CASES = {
    "priority -1000": Case(lambda n: long_prompt(n, 2000) | LONG | {"priority": -1000}, 16),
    "schemas of 1,500 properties": Case(lambda n: {"guided_json": schema(n, 1500)}, 12),
    "ambiguous grammar": Case(lambda _: {"guided_grammar": AMBIGUOUS, "min_tokens": 999, "max_tokens": 999, "n": 4}),
    "regex of 64 KiB": Case(lambda n: {"guided_regex": "|".join(words(n, 8192))}),
    "schema of 256 KiB, n 128": Case(lambda n: {"guided_json": {"enum": words(n, 26_000)}, "n": 128}),
    "512 required tools": Case(tools, path="/v1/chat/completions"),
    "bad_words, n 128": Case(lambda n: {"bad_words": [f"{word:0>32}" for word in words(n, 1024)], "n": 128}),
    "n 128, logprobs, penalties": Case(
        lambda n: long_prompt(n, 1000) | {"n": 128, "logprobs": 20, "repetition_penalty": 1.3, "max_tokens": 100}, 2
    ),
    "prompt logprobs": Case(lambda n: long_prompt(n, 8000) | {"echo": True, "logprobs": 20, "stream": True}),
    "32 long prompts": Case(lambda n: {"prompt": [f"{n} {at} " + "x" * 8000 for at in range(32)]}, 2),
    "bodies of 8 MiB": Case(lambda n: {"messages": [{"role": "user", "content": "x " * 4_190_000}]}, 16, "/tokenize"),
    "readers that stall": Case(lambda _: LONG | {"stream": True, "logprobs": 20, "n": 16}, reads=False),
}


@dataclass
class Seen:
    """What the victim saw."""

    gap_s: float = 0.0
    ttft_s: float = 0.0
    tokens: int = 0
    errors: list[str] = field(default_factory=list)


def abuse(url: str, key: str, name: str, seconds: float, report: Connection) -> None:
    """Runs in a process of its own, whose exit disconnects it. Reports the statuses that it got."""
    case, numbers = CASES[name], itertools.count(time.time_ns() % 10**6)
    statuses: list[str] = []

    def loop() -> None:
        while True:
            try:
                with client.send(url + case.path, REQUEST | case.body(next(numbers)), client.bearer(key)) as response:
                    statuses.append(str(response.status))
                    while case.reads and response.read(1 << 20):
                        pass
                    time.sleep(0 if case.reads or response.status != 200 else seconds)
            except OSError:
                statuses.append("broken")

    for _ in range(case.connections):
        threading.Thread(target=loop, daemon=True).start()
    time.sleep(seconds)
    report.send(", ".join(f"{count} x {status}" for status, count in Counter(statuses).items()) or "none ended")


def watch(url: str, key: str, seconds: float) -> Seen:
    """Streams for so long; every other request has a grammar. A wait that is open at the end counts in full."""
    seen, end = Seen(), time.monotonic() + seconds
    body = {"max_tokens": VICTIM_TOKENS, "min_tokens": VICTIM_TOKENS, "stream": True, "return_token_ids": True}
    for more in itertools.cycle([{}, {"guided_regex": "[a-z ]+"}]):
        times = [time.monotonic()]
        try:
            with client.send_ok(f"{url}/v1/completions", REQUEST | body | more, client.bearer(key), 60) as response:
                for line in response:
                    if line.startswith(b'data: {"error"'):
                        seen.errors.append(line.decode())
                    elif b'"token_ids"' in line:
                        times.append(time.monotonic())
                        if times[-1] > end:
                            break
        except (OSError, client.ApiError) as error:
            seen.errors.append(str(error))
        waits = [after - before for before, after in zip(times, times[1:])]
        seen.ttft_s, seen.gap_s = max([seen.ttft_s, *waits[:1]]), max([seen.gap_s, *waits[1:]])
        seen.tokens += len(waits)
        if time.monotonic() > end or seen.errors:
            break
    return seen


def measure(url: str, keys: list[str], name: str, seconds: float) -> tuple[Seen, str]:
    if name not in CASES:
        return watch(url, keys[1], seconds), ""
    receiver, sender = multiprocessing.Pipe(duplex=False)
    abuser = multiprocessing.Process(target=abuse, args=(url, keys[0], name, seconds, sender))
    abuser.start()
    seen = watch(url, keys[1], seconds)
    statuses = receiver.recv()
    abuser.join()
    # Work that cannot be interrupted must not count for the next case.
    time.sleep(1)
    return seen, statuses


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seconds", type=float, default=6, help="of each case")
    parser.add_argument("flags", nargs="*", help="after --: more flags for `millctl local up`")
    args, missed = parser.parse_args(), False
    with Cluster(args.bin) as cluster:
        model = copy_model(cluster.folder / "model", CONTEXT, "tiny-llama-gqa-tied", "byte-tokenizer")
        cluster.up(model, [*ONE_NODE, "--kv-blocks=2048", "--dtype=f32", *args.flags])
        url, keys = cluster.url, [cluster.query(f"tenants create {name}")["key"] for name in "ab"]
        watch(url, keys[1], 1)
        head("The other tenant", "Longest gap, s", "Longest TTFT, s", "Tokens/s", "Its responses")
        for name in ["idle (control)", *args.cases]:
            seen, statuses = measure(url, keys, name, args.seconds)
            figures = f"{seen.gap_s:.3f} | {seen.ttft_s:.3f} | {seen.tokens / args.seconds:.0f}"
            row(name, figures, statuses, *seen.errors)
            missed |= seen.gap_s >= AIM_S or bool(seen.errors)
    if missed:
        sys.exit(f"a request failed, or a gap reached {AIM_S} s")


if __name__ == "__main__":
    main()
