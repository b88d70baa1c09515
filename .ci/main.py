"""Runs a list of suites.py; tests/SUITES.md describes both."""

from __future__ import annotations

import argparse
import os
import shlex
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import budgets
from suites import BACKGROUND, BUILD, HEAVY, INSTALL, LAST, LIBTORCH, MARKED, POOLED, QUICK, ROOT, STEPS

sys.path.insert(0, str(ROOT / "tests"))

import run

BUILD_TIMEOUT_S = 60 * 60
# Longer than that of the jobs inside a step, which name what hangs.
STEP_TIMEOUT_S = 80 * 60
HEAVY_TIMEOUT_S = 4 * 60 * 60


def run_steps(commands: list[str], timeout_s: float, at_once: int = 2) -> list[run.Result]:
    with ThreadPoolExecutor(at_once) as pool:
        return list(pool.map(run.run, [run.Job(each, ["sh", "-c", each], timeout_s=timeout_s) for each in commands]))


def run_ci(names: set[str]) -> list[run.Result]:
    """The compiler needs only LibTorch, so all else is installed beside it."""
    results = run_steps([LIBTORCH], STEP_TIMEOUT_S)
    if not results[0].has_passed:
        return results

    results += run_steps([BUILD, *(command for name, command in INSTALL.items() if name in names)], BUILD_TIMEOUT_S)
    if not results[1].has_passed:
        return results

    if QUICK in names:
        results += run_steps(["make test"], STEP_TIMEOUT_S)

    pooled = [f"{run.BACKGROUND}make ci-{name}" for name in BACKGROUND if name in names]
    pooled += [f"make ci-{name}" for name in POOLED if name in names]
    if MARKED in names:
        command = ["make", "test-marked", f"ALSO={shlex.join(pooled)}"]
        results.append(run.run(run.Job("make test-marked", command, timeout_s=STEP_TIMEOUT_S)))
    else:
        results += run_steps(pooled, STEP_TIMEOUT_S)

    return results + run_steps([f"make ci-{name}" for name in LAST if name in names], STEP_TIMEOUT_S, 1)


def check_budgets(times: Path) -> list[run.Result]:
    """A failure for each job that has doubled its budget."""
    lines = budgets.overruns(budgets.cpu_seconds(times), budgets.cpu_seconds(budgets.BUDGETS))
    for line in lines:
        print(f"ci: {line}; make it cheaper, or change .ci/budgets.tsv")
    return [run.Result("budgets", False, 0, 0, "") for _ in lines]


def run_heavy(names: set[str]) -> list[run.Result]:
    return run_steps([command for name in HEAVY if name in names for command in HEAVY[name]], HEAVY_TIMEOUT_S, 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("list", choices=["ci", "heavy"])
    parser.add_argument("only", nargs="*", help="run only the steps with these names")
    parser.add_argument("--skip", type=str.split, default=[], help="names to leave out, separated by spaces")
    args = parser.parse_intermixed_args()

    known = list(STEPS) if args.list == "ci" else list(HEAVY)
    if unknown := set(args.only).difference(known) | set(args.skip).difference(known, HEAVY):
        parser.error(f"no step {', '.join(sorted(unknown))}; choose from {', '.join(known)}")
    names = set(args.only or known).difference(args.skip)

    started = time.monotonic()
    results = run_ci(names) if args.list == "ci" else run_heavy(names)
    if times := os.environ.get("MILLRACE_TIMES"):
        # tests/run.py has written the rows of single tests.
        run.record_times([replace(result, output="") for result in results], Path(times))
        if args.list == "ci":
            results += check_budgets(Path(times))
    if left_out := [name for name in known if name not in names]:
        print(f"ci: left out on request: {' '.join(left_out)}")
    print(f"ci: {(time.monotonic() - started) / 60:.1f} minutes")
    print(run.summary(results))
    return 0 if all(result.has_passed for result in results) else 2


if __name__ == "__main__":
    # Each job's supervisor ends its processes when this one dies.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(main())
