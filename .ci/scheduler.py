"""Runs the queue's entries in their order, side by side where their lanes allow it, until a deadline."""

from __future__ import annotations

import math
import os
import re
import sys
import time
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field, replace
from typing import Iterator

from sources import ROOT, Source

sys.path.insert(0, str(ROOT / "tests"))

import run

# How many entries of each lane run at once. All lanes but `compute` are the turns of tests/e2e/src/turns.rs.
LANES = {"compute": len(os.sched_getaffinity(0)), "shared": 3, "busy": 1, "alone": 1}
TURNS = ("shared", "busy", "alone")
# What a cluster test says when its turn is too small.
NEEDS_TURN = re.compile(r"this test needs MILLRACE_TEST_TURN=(busy|alone)")


@dataclass(frozen=True)
class Entry:
    job: run.Job
    # A crate, a module of cluster tests or a heavy suite.
    area: str
    lane: str = "compute"
    estimate_s: float = 30
    # Paths and patterns of the code that it tests.
    inputs: str = ""
    source: Source = field(default_factory=Source)
    # An entry of the gate runs whatever the budget.
    is_gate: bool = False
    is_cluster_test: bool = False
    # Whether its output is printed only if it fails.
    is_quiet: bool = False

    @property
    def name(self) -> str:
        return self.job.name


@dataclass(frozen=True)
class Deadlines:
    """Times on the monotonic clock."""

    # An entry outside the gate that still runs then is stopped and left.
    budget: float = math.inf
    # An entry of the gate that still runs then fails.
    limit: float = math.inf


class Scheduler:
    """Decides which entries start. It does no I/O."""

    def __init__(self, entries: list[Entry]) -> None:
        self.waiting = sorted(entries, key=lambda entry: not entry.is_gate)
        self.positions = {entry.name: at for at, entry in enumerate(self.waiting)}
        self.running: list[Entry] = []

    def start_next(self, remaining_s: float) -> Entry | None:
        self.waiting = [entry for entry in self.waiting if entry.is_gate or entry.estimate_s <= remaining_s]
        entry = self.choose()
        if entry:
            self.waiting.remove(entry)
            self.running.append(entry)
        return entry

    def choose(self) -> Entry | None:
        """An entry may pass those whose lanes are full, but neither the gate nor a first entry that runs alone."""
        lanes = [entry.lane for entry in self.running]
        if not self.waiting or "alone" in lanes:
            return None
        first = self.waiting[0]
        if first.lane == "alone":
            return None if lanes else first
        for entry in self.waiting:
            if entry.is_gate == first.is_gate and entry.lane != "alone" and lanes.count(entry.lane) < LANES[entry.lane]:
                return entry
        return None

    def finish(self, entry: Entry, result: run.Result) -> bool:
        """Returns whether the result is final. A test that asked for a larger turn gets its place in the queue back."""
        self.running.remove(entry)
        asked = NEEDS_TURN.search(result.output) if entry.is_cluster_test else None
        if not asked or TURNS.index(asked[1]) <= TURNS.index(entry.lane):
            return True
        self.waiting.append(replace(entry, lane=asked[1]))
        self.waiting.sort(key=lambda waiting: self.positions[waiting.name])
        return False


def limited(job: run.Job, limit: float) -> run.Job:
    """The job with a timeout that ends by `limit`."""
    return replace(job, timeout_s=max(0, min(job.timeout_s, limit - time.monotonic())))


def execute(entry: Entry, deadlines: Deadlines) -> run.Result:
    job = entry.job
    if entry.is_cluster_test:
        job = replace(job, env={**job.env, "MILLRACE_TEST_TURN": entry.lane})
    if entry.is_gate:
        return run.execute(limited(job, deadlines.limit))
    result = run.execute(job, lambda: time.monotonic() >= deadlines.budget)
    # Before Python 3.12, unittest passes when its filter matches no test.
    return replace(result, has_passed=False) if "\nRan 0 tests in " in result.output else result


def run_queue(entries: list[Entry], deadlines: Deadlines) -> Iterator[tuple[Entry, run.Result]]:
    """Yields each entry that started, when it has ended or was stopped."""
    scheduler = Scheduler(entries)
    futures: dict[Future[run.Result], Entry] = {}
    with ThreadPoolExecutor(sum(LANES.values())) as pool:
        while True:
            while entry := scheduler.start_next(deadlines.budget - time.monotonic()):
                futures[pool.submit(execute, entry, deadlines)] = entry
            if not futures:
                return
            # The entry that holds up the others may cease to fit the budget meanwhile.
            for future in wait(futures, timeout=1, return_when=FIRST_COMPLETED).done:
                ended = futures.pop(future)
                if scheduler.finish(ended, future.result()):
                    yield ended, future.result()
