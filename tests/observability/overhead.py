"""Measures what tracing every request costs: the throughput of fresh clusters with and without OTLP, in turns."""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from harness import Collector, ObservedCluster
from rounds import in_turns, print_rates, spread


def tokens_per_second(otel: dict[str, str], args: argparse.Namespace) -> float:
    flags = ["--checksum-engine=0"] if args.mock else []
    with ObservedCluster() as cluster:
        cluster.start(lambda _: otel, flags, ["prefill-1", "decode-1"])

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
    with contextlib.closing(Collector()) as collector:
        settings = {"untraced": {}, "traced": {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{collector.http}"}}
        rates = in_turns(lambda otel: tokens_per_second(otel, args), settings, args.rounds)
        assert collector.spans, "no span reached the collector"
    print_rates(f"{args.concurrency} at once", rates)
    print(f"tracing costs {spread([100 * (1 - on / off) for off, on in zip(*rates.values())], 1)} %")


if __name__ == "__main__":
    main()
