"""Cached runs of `millload simulate`, and a search for the highest rate that needs few of them.

It uses only flags and files that release 0.2.0 has, so that a release can be the baseline.
"""

from __future__ import annotations

import csv
import functools
import hashlib
import json
import math
import resource
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable
from dataclasses import asdict, dataclass
from pathlib import Path

import sizing_traces

# Near the limit, misses grow with about this power of the rate. Only the number of runs depends on it.
STEEPNESS = 8.0
STRIDE_MAX = 1.5
# A search ends this factor away from its start: some layouts miss at any rate, and slow runs cost the most.
RANGE = 5.0
# Before the requests that count comes a warm-up of an eighth as many.
WARM_UP_DIVISOR = 8
# Runs within this factor of a result give the slope of the misses there.
NEAR = 1.3


@dataclass(frozen=True)
class Run:
    """The figures of one simulation. Shares are of the requests after the warm-up, or of their prompt tokens."""

    rate: float
    attained: float
    refused: float
    late_ttft: float
    late_tpot: float
    tokens_served: float
    tokens_attained: float
    output_tokens_per_s: float
    ttft_p99_ms: float
    tpot_p99_ms: float


@dataclass(frozen=True)
class Program:
    """A `millload`, with more flags for each of its runs. One that is `frozen` only has its cached runs."""

    path: Path
    flags: tuple[str, ...] = ()
    frozen: bool = False


@dataclass(frozen=True)
class Case:
    """All that decides a run but the program and the rate."""

    load: str
    requests: int
    devices: int
    ttft_ms: int | None
    flags: tuple[str, ...]
    half: int = 0


@functools.lru_cache(maxsize=None)
def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()[:16]


@functools.lru_cache(maxsize=None)
def written(traces: Path, out: Path, load: str, requests: int, half: int) -> tuple[Path, list[int]]:
    """A load's file, which is named by its content, and the tokens of its prompts."""
    rows = sizing_traces.trace(traces, load, requests, half, requests // WARM_UP_DIVISOR)
    text = sizing_traces.text(rows)
    path = out / f"{load}-{requests}-{hashlib.sha256(text.encode()).hexdigest()[:8]}.jsonl"
    if not path.exists():
        with tempfile.NamedTemporaryFile("w", dir=out, delete=False) as file:
            file.write(text)
        Path(file.name).replace(path)
    return path, [row.input_length for row in rows]


def p99(values: Iterable[str]) -> float:
    ordered = sorted(float(value) for value in values if value)
    return ordered[math.ceil(0.99 * len(ordered)) - 1] if ordered else math.inf


def figures(results: Path, case: Case, rate: float, prompts: list[int]) -> Run:
    warm_up = len(prompts) - case.requests
    counted = prompts[warm_up:]
    with (results / "requests.csv").open() as table:
        rows = [row for row in csv.DictReader(table) if int(row["request"]) >= warm_up]
    end_s = max(float(row["due_s"]) + float(row["e2e_ms"]) / 1e3 for row in rows)
    seconds = end_s - min(float(row["due_s"]) for row in rows)
    served = [row for row in rows if row["outcome"] == "ok"]
    good = [row for row in served if row["good"] == "1"]
    late_ttft = sum(float(row["ttft_ms"]) > (case.ttft_ms or math.inf) for row in served)
    return Run(
        rate=rate,
        attained=len(good) / len(counted),
        refused=1 - len(served) / len(counted),
        late_ttft=late_ttft / len(counted),
        late_tpot=(len(served) - len(good) - late_ttft) / len(counted),
        tokens_served=sum(prompts[int(row["request"])] for row in served) / sum(counted),
        tokens_attained=sum(prompts[int(row["request"])] for row in good) / sum(counted),
        output_tokens_per_s=sum(int(row["output_tokens"]) for row in served) / seconds,
        ttft_p99_ms=p99(row["ttft_ms"] for row in served),
        tpot_p99_ms=p99(row["tpot_ms"] for row in served),
    )


def cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def excess(run: Run, attainment: float) -> float:
    """The logarithm of a run's misses over those allowed, kept finite for a run without any."""
    floor = 0.1 * (1 - attainment) + 1e-6
    return math.log((1 - run.attained + floor) / (1 - attainment + floor))


def steepness(one: Run, other: Run, attainment: float) -> float:
    """The power of the rate with which misses grow between two runs."""
    if one.rate == other.rate:
        return STEEPNESS
    rise = excess(other, attainment) - excess(one, attainment)
    return min(max(rise / math.log(other.rate / one.rate), 1.0), 4 * STEEPNESS)


def bracket(runs: list[Run], attainment: float) -> tuple[Run | None, Run | None]:
    """The slowest run that fails, after the fastest run below it."""
    failed = min((run for run in runs if run.attained < attainment), key=lambda run: run.rate, default=None)
    below = (run for run in runs if failed is None or run.rate < failed.rate)
    return max(below, key=lambda run: run.rate, default=None), failed


def crossing(runs: list[Run], attainment: float) -> float | None:
    """The rate at which the runs reach `attainment`: interpolated, or else extrapolated."""
    passed, failed = bracket(runs, attainment)
    if passed and failed:
        low, high = excess(passed, attainment), excess(failed, attainment)
        return passed.rate * math.pow(failed.rate / passed.rate, low / (low - high))
    nearest = passed or failed
    if nearest is None:
        return None
    other = min((run for run in runs if run != nearest), key=lambda run: abs(run.rate - nearest.rate), default=nearest)
    stride = math.exp(-excess(nearest, attainment) / steepness(nearest, other, attainment))
    return nearest.rate * min(max(stride, 1 / STRIDE_MAX), STRIDE_MAX)


class Series:
    """The runs of one program on one case. They are appended to a file in `out` as they end."""

    def __init__(self, program: Program, case: Case, name: str, folders: tuple[Path, Path]) -> None:
        traces, self.out = folders
        self.program, self.case, self.name = program, case, name
        self.trace, self.prompts = written(traces, self.out, case.load, case.requests, case.half)
        key = hashlib.sha256(repr((self.trace.name, case.flags)).encode()).hexdigest()[:8]
        self.folder = self.out / "runs" / f"{name.replace(' ', '-')}-{key}"
        self.folder.mkdir(parents=True, exist_ok=True)
        flags = hashlib.sha256(repr(program.flags).encode()).hexdigest()[:8]
        self.file = self.folder / f"{digest(program.path)}-{flags}.jsonl"
        self.runs = self.read(self.file) if self.file.exists() else []

    @staticmethod
    def read(file: Path) -> list[Run]:
        runs = [Run(**json.loads(line)) for line in file.read_text().splitlines()]
        return list({run.rate: run for run in runs}.values())

    def hint(self, attainment: float) -> float | None:
        """What the program that ran this case last has reached."""
        newest = max(self.folder.iterdir(), key=lambda file: file.stat().st_mtime, default=None)
        return crossing(self.read(newest), attainment) if newest else None

    def at(self, rate: float) -> Run | None:
        """The run at so many requests a second and GPU. A frozen program may have none."""
        rate = float(f"{rate:.4g}")
        run = next((run for run in self.runs if run.rate == rate), None)
        if run or self.program.frozen:
            return run
        began_s, results = cpu_s(), self.out / "last" / self.file.stem / self.folder.name
        words = [self.program.path, "simulate", self.trace, *self.case.flags, *self.program.flags]
        words += ["--speed", rate * self.case.devices, "--out", results]
        done = subprocess.run(list(map(str, words)), capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{' '.join(map(str, words))} exited with {done.returncode}:\n{done.stderr}")
        run = figures(results, self.case, rate, self.prompts)
        (results / "report.txt").write_text(done.stdout)
        (results / "requests.jsonl").unlink()
        with self.file.open("a") as file:
            file.write(json.dumps(asdict(run)) + "\n")
        self.runs.append(run)
        progress = f"{self.name}, {self.case.requests} requests at {rate}: {misses(run)}; {cpu_s() - began_s:.1f} s"
        print(progress, file=sys.stderr, flush=True)
        return run

    def highest(self, attainment: float, start: float, resolution: float) -> Found | None:
        """Runs until rates that pass and fail are within `resolution` of each other, and interpolates."""
        stride = math.sqrt(resolution)
        while True:
            passed, failed = bracket(self.runs, attainment)
            rate = crossing(self.runs, attainment) or self.hint(attainment) or start
            if passed and failed:
                if failed.rate / passed.rate <= resolution * 1.001 or self.program.frozen:
                    return Found(rate, self, passed)
                # Aim past the estimate, away from the nearer end, so that one more run can close the bracket.
                rate *= stride**0.7 if rate / passed.rate < failed.rate / rate else stride**-0.7
                rate = min(max(rate, passed.rate * stride), failed.rate / stride)
            elif passed or failed:
                rate *= stride if passed else 1 / stride
            if not start / RANGE <= rate <= start * RANGE or self.at(rate) is None:
                return Found(passed.rate, self, passed) if passed else None


@dataclass(frozen=True)
class Found:
    """The highest rate of a series, and its fastest run that passed."""

    rate: float
    series: Series
    run: Run

    def change_in(self, longer: Series, attainment: float) -> float | None:
        """By what share the rate differs in `longer`; `None` if a frozen program lacks the run.

        It takes one run, at this rate, and the slope of the shorter runs. Misses tend to grow more steeply in longer
        runs, so this overstates a change rather than hiding it.
        """
        run = longer.at(self.rate)
        if run is None:
            return None
        near = [self.run, *(own for own in self.series.runs if 1 / NEAR <= own.rate / self.rate <= NEAR)]
        near.sort(key=lambda own: own.rate)
        return math.exp(-excess(run, attainment) / steepness(near[0], near[-1], attainment)) - 1


def best(layouts: Iterable[Series], attainment: float, search: Callable[[Series], Found | None]) -> Found | None:
    """The fastest of the layouts. One that cannot beat the best so far costs at most one run."""
    winner = None
    for series in layouts:
        if winner:
            failed = bracket(series.runs, attainment)[1]
            if failed is None or failed.rate > winner.rate * 1.02:
                series.at(winner.rate * 1.01)
                failed = bracket(series.runs, attainment)[1]
            if failed and failed.rate <= winner.rate * 1.02:
                continue
        found = search(series)
        if found and (winner is None or found.rate > winner.rate):
            winner = found
    return winner


def misses(run: Run) -> str:
    return (
        f"{run.attained:.1%} met, {run.refused:.1%} refused, {run.late_ttft:.1%} late first token, "
        f"{run.late_tpot:.1%} slow TPOT, {run.tokens_served:.1%} of prompt tokens served"
    )
