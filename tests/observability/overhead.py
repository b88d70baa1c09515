"""Measures what tracing every request costs: the throughput of fresh clusters with and without OTLP, in turns."""

from __future__ import annotations

import argparse
import contextlib
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from harness import Cluster, Collector


def tokens_per_second(otel: dict[str, str], args: argparse.Namespace) -> float:
    flags = ["--checksum-engine=0"] if args.mock else []
    with contextlib.closing(Cluster(lambda _: otel, flags, ["prefill-1", "decode-1"])) as cluster:
        cluster.wait_ready()

        def ask(number: int) -> int:
            answer = cluster.chat(f"{number}. Tell me about water mills.", max_tokens=args.tokens)
            return answer["usage"]["completion_tokens"]

        with ThreadPoolExecutor(args.concurrency) as pool:
            list(pool.map(ask, range(-args.concurrency, 0)))
            started = time.monotonic()
            return sum(pool.map(ask, range(args.requests))) / (time.monotonic() - started)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=64)
    parser.add_argument("--concurrency", type=int, default=16)
    parser.add_argument("--tokens", type=int, default=32, help="output tokens of a request")
    parser.add_argument("--mock", action="store_true", help="use the mock engine, which makes tracing's share largest")
    args = parser.parse_args()
    costs = []
    with contextlib.closing(Collector()) as collector:
        traced = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{collector.http}"}
        for turn in range(args.rounds):
            rates = {on: tokens_per_second(traced if on else {}, args) for on in (turn % 2 == 0, turn % 2 == 1)}
            costs.append(100 * (1 - rates[True] / rates[False]))
            print(f"off {rates[False]:.1f} tokens/s, on {rates[True]:.1f} tokens/s", flush=True)
        assert collector.spans, "no span reached the collector"
    print(f"tracing costs {statistics.median(costs):.1f} % (median; {min(costs):.1f} to {max(costs):.1f})")


if __name__ == "__main__":
    main()
