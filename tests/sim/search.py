"""Runs the simulator on new seeds for some minutes, and appends each failure to the fixed seeds that CI runs.

Each world has its own process, so an abort or a hang is a failure too. Every kind of world gets the same time.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import run

WORLDS = (
    "",
    "--tiers",
    "--tiers --windows",
    "--histories",
    "--places",
    "--poison",
    "--no-quorum",
    "--migration",
)
WORLD_TIMEOUT_S = 5 * 60
# So many failures most likely have one cause, and end the search.
FAILURES_MAX = 10


class Search:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.deadline = time.monotonic() + args.minutes * 60
        self.lock = threading.Lock()
        self.seconds = dict.fromkeys(args.worlds, 0.0)
        self.next_seed = args.seed
        self.passed = 0
        self.failures: list[str] = []

    def is_over(self) -> bool:
        return time.monotonic() >= self.deadline or len(self.failures) >= FAILURES_MAX

    def work(self) -> None:
        while not self.is_over():
            with self.lock:
                world = min(self.seconds, key=lambda world: self.seconds[world])
                line = f"{world} --seed {self.next_seed} --steps {self.args.steps}".strip()
                self.next_seed += 1
            timeout_s = min(WORLD_TIMEOUT_S, self.deadline - time.monotonic())
            result = run.execute(run.Job(line, [self.args.simulator, *line.split()], timeout_s=timeout_s))
            with self.lock:
                self.seconds[world] += result.seconds
                if result.has_passed:
                    self.passed += 1
                elif not self.is_over():
                    self.add_failure(result)

    def add_failure(self, result: run.Result) -> None:
        run.show(result)
        self.failures.append(result.name)
        lines = self.args.list.read_text().splitlines()
        if result.name not in lines:
            self.args.list.write_text("\n".join([*lines, result.name, ""]))


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("simulator", type=os.path.abspath, help="the program millrace-sim")
    parser.add_argument("--minutes", type=float, required=True)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 40), help="the first seed (default: random)")
    parser.add_argument("--steps", type=int, default=10_000)
    parser.add_argument("--world", help="the simulator's flags for the only kind of world to search")
    parser.add_argument("--list", type=Path, default=Path(__file__).with_name("seeds.txt"), help="the fixed seeds")
    args = parser.parse_args(words)
    if not args.minutes > 0:
        parser.error("--minutes must be more than 0")
    args.worlds = WORLDS if args.world is None else [args.world]
    # A mistyped flag must not be recorded as a failing seed.
    flags = f"{args.world or ''} --seed {args.seed} --steps {args.steps} --seeds 0".split()
    trial = run.execute(run.Job("no world", [args.simulator, *flags]))
    if not trial.has_passed:
        parser.error(f"the simulator does not start: {trial.output}")
    return args


def main(words: list[str]) -> int:
    args = parse_arguments(words)
    print(f"searching from seed {args.seed} for {args.minutes:g} minutes", flush=True)
    search = Search(args)
    cores = len(os.sched_getaffinity(0))
    with ThreadPoolExecutor(cores) as pool:
        for worker in [pool.submit(search.work) for _ in range(cores)]:
            worker.result()
    for line in search.failures:
        print(f"FAILED, and now in {args.list}: millrace-sim {line}")
    print(f"{search.passed} passed, {len(search.failures)} failed")
    return 1 if search.failures else 0


if __name__ == "__main__":
    # Ctrl-C must end the search before it takes an interrupted world for a failure.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(main(sys.argv[1:]))
