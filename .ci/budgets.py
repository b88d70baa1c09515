"""Holds each job of CI to its budget in CPU seconds, so that CI cannot grow unnoticed.

budgets.tsv has the times of one run from an empty cache. A slower machine takes longer for every job alike, so the
budgets are first multiplied by the median of the jobs' ratios. `budgets.py TIMES` prints a run's times as new budgets.
"""

from __future__ import annotations

import csv
import math
import statistics
import sys
from pathlib import Path

BUDGETS = Path(__file__).with_name("budgets.tsv")
# A job fails if it takes this many times its budget.
OVERRUN = 2
# Shorter times are mostly noise, so smaller budgets count as this one.
BUDGET_MIN_S = 10


def cpu_seconds(path: Path) -> dict[str, float]:
    """The CPU time of each job in a file of times. The rows of single tests have none."""
    with path.open() as file:
        rows = csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE)
        return {row["name"]: float(row["cpu_seconds"]) for row in rows if row["cpu_seconds"]}


def slowness(taken: dict[str, float], budgets: dict[str, float]) -> float:
    """How many times slower this machine is than that of the budgets. A faster one keeps them as they are."""
    ratios = [seconds / budgets[job] for job, seconds in taken.items() if budgets.get(job, 0) >= BUDGET_MIN_S]
    # Of fewer jobs, the one that has grown could be the median itself.
    return max(1.0, statistics.median(ratios)) if len(ratios) >= 3 else 1.0


def overruns(taken: dict[str, float], budgets: dict[str, float]) -> list[str]:
    """A line for each job that has doubled its budget. A job without a budget has the smallest."""
    factor = slowness(taken, budgets)
    lines = []
    for job, seconds in taken.items():
        budget = factor * max(budgets.get(job, 0), BUDGET_MIN_S)
        if seconds >= OVERRUN * budget:
            lines.append(f"{job} took {seconds:.0f} s of CPU, and its budget on this machine is {budget:.0f} s")
    return lines


if __name__ == "__main__":
    print("name", "cpu_seconds", sep="\t")
    for name, spent in sorted(cpu_seconds(Path(sys.argv[1])).items()):
        print(name, math.ceil(spent), sep="\t")
