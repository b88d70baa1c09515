"""Speed of a node with all threads, relative to one with a single thread, on a host that it shares.

Starts two aggregated clusters and measures them in turn, beside each number of busy processes.
With --cgroup, both nodes move into a control group that you have made and given a CPU quota.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from parallel import descendants, is_rank, prefill, stream
from speculation import cluster


def decode(url: str) -> float:
    times = stream(url, 4, 96)
    return (len(times) - 1) / (times[-1] - times[0])


CASES: dict[str, Callable[[str], float]] = {"decode 1": decode, "prefill 512": prefill}


@contextlib.contextmanager
def busy(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


def compare(measure: Callable[[str], float], urls: list[str], rounds: int) -> str:
    """`urls` are the node with one thread and the node with all."""
    rates: dict[str, list[float]] = {url: [] for url in urls}
    for number in range(rounds):
        for url in reversed(urls) if number % 2 else urls:
            rates[url].append(measure(url))
    one, many = rates.values()
    ratios = [rate / base for rate, base in zip(many, one, strict=True)]
    speeds = f"{statistics.median(many):.1f} against {statistics.median(one):.1f} tokens/s"
    return f"{speeds}, {statistics.median(ratios):.2f} of one thread ({min(ratios):.2f} to {max(ratios):.2f})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--busy", type=int, nargs="+", default=[0, 1, 2, 4], help="numbers of busy processes")
    parser.add_argument("--cgroup", type=Path, help="directory of the control group")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        flags = ["--speculative-tokens", "0", "--kv-blocks", "256", "--threads"]
        urls = [stack.enter_context(cluster(args.bin, args.model, [*flags, str(count)])) for count in (1, args.threads)]
        for pid in filter(is_rank, descendants(os.getpid())) if args.cgroup else []:
            (args.cgroup / "cgroup.procs").write_text(str(pid))
        for url in urls:
            stream(url, 16, 2)
        for count in args.busy:
            with busy(count):
                for name, measure in CASES.items():
                    print(f"{count} busy, {name}: {compare(measure, urls, args.rounds)}", flush=True)


if __name__ == "__main__":
    main()
