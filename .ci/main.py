"""Runs the test queue; docs/testing.md describes it.

ci: the build, the gate, and as much of the queue as the budget allows.
long: the slow tests and the clusters.
heavy: every heavy suite, whole.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import entries
from record import Record, describe
from scheduler import Deadlines, Entry, limited, run, run_queue
from sources import ROOT, Checkout
from suites import NEWEST_RELEASE, SUITES, Suite

# The budget ends at the earlier of these.
AFTER_BUILD_S = 20 * 60
AFTER_START_S = 60 * 60
# A slow machine may exceed the budget for the build and the gate. This long after the start, they fail.
LIMIT_S = 80 * 60
# The end of the budget is kept for stopping entries and for the report.
CLOSING_S = 10
DOWNLOAD_TIMEOUT_S = 15 * 60
# How long downloads may go on after the build.
DOWNLOAD_GRACE_S = 60


def build(suites: list[Suite], limit: float) -> tuple[list[run.Result], float]:
    """Returns the results of the steps, and the time at which the build ended.

    The compiler needs only LibTorch, and all else is downloaded meanwhile. Such a download may fail or be stopped,
    because the entry that needs it repeats it.
    """
    libtorch = run.run(download("python3 deploy/fetch.py --models"))
    if not libtorch.has_passed:
        return [libtorch], time.monotonic()
    built_at = math.inf

    def is_late() -> bool:
        return time.monotonic() > built_at + DOWNLOAD_GRACE_S

    def prefetch() -> None:
        for command in ["make setup-test", *(suite.install for suite in suites if suite.install != "true")]:
            if not is_late():
                result = run.execute(download(command), is_late)
                run.show(replace(result, name=f"prefetch ({command})"), with_output=not result.has_passed)

    print("ci: building")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(prefetch)
        compiled = run.run(limited(replace(entries.shell("make build-tests"), timeout_s=LIMIT_S), limit))
        built_at = time.monotonic()
    return [libtorch, compiled], built_at


def download(command: str) -> run.Job:
    return replace(entries.shell(command), timeout_s=DOWNLOAD_TIMEOUT_S)


def list_entries(args: argparse.Namespace) -> list[Entry]:
    if args.action == "heavy":
        found = [entry for suite in args.suites for entry in entries.whole_suite(suite)]
    elif args.action == "long":
        found = [replace(entry, is_gate=False) for entry in entries.long_tests(run.executables(args.profile))]
    else:
        executables = run.executables(args.profile, run.JOB_TIMEOUT_S)
        found = entries.gate_commands() + entries.long_tests(executables)
        for suite in args.suites:
            found += entries.heavy_cases(suite, entries.programs_of(executables))
    if args.words:
        found = [entry for entry in found if any(word in entry.name for word in args.words)]
        if not found:
            raise LookupError(f"no entry's name contains {' or '.join(args.words)}")
    return found + [Entry(entries.shell(command), command) for command in args.commands]


def open_record(args: argparse.Namespace) -> Record:
    named_base = os.environ.get("CI_BASE")
    checkout = Checkout(args.repository, named_base or NEWEST_RELEASE)
    if named_base and not checkout.has_base:
        raise LookupError(f"CI_BASE={named_base} is no commit of {args.repository}")
    return Record(args.record, list_entries(args), checkout)


def today() -> str:
    return time.strftime("%Y-%m-%d", time.gmtime())


def run_entries(record: Record, deadlines: Deadlines) -> list[run.Result]:
    """Returns the results of the entries that passed or failed, and prints those that were left."""
    results = []
    record.save()
    for entry, result in run_queue(record.ordered(today()), deadlines):
        record.note(entry, result)
        record.save()
        if result.was_stopped:
            run.show(result, with_output=False)
            continue
        if not result.has_passed:
            result = replace(result, name=f"{result.name} (SLICE={entry.job.env.get('MILLRACE_SLICE', '0')})")
        run.show(result, with_output=not (result.has_passed and entry.is_quiet))
        results.append(result)
    for line in record.report():
        print(f"ci: {line}")
    return results


def run_ci(args: argparse.Namespace) -> list[run.Result]:
    started = time.monotonic() - args.elapsed
    limit = started + LIMIT_S
    results, built_at = build(args.suites, limit)
    if not results[-1].has_passed:
        print("ci: left every test, because there is no build")
        return results
    after_build_s = AFTER_BUILD_S if args.minutes is None else args.minutes * 60
    budget = min(built_at + after_build_s, started + AFTER_START_S)
    results += run_entries(open_record(args), Deadlines(budget - CLOSING_S, limit))
    for suite in args.suites:
        if suite.rest:
            print(f"ci: only in `make test-all`: {suite.name}: {suite.rest}")
    ended = time.monotonic()
    if ended > budget:
        print(f"ci: WARNING: the build and the gate exceeded the budget by {ended - budget:.0f} s")
    print(f"ci: {(ended - started) / 60:.1f} minutes in all, {(ended - built_at) / 60:.1f} after the build")
    return results


def run_action(args: argparse.Namespace) -> list[run.Result]:
    try:
        if args.action == "ci":
            return run_ci(args)
        record = open_record(args)
        budget = math.inf if args.minutes is None else time.monotonic() + args.minutes * 60
        return run_entries(record, Deadlines(budget))
    except (subprocess.SubprocessError, LookupError) as error:
        print(f"ci: {error}")
        return [run.Result("listing the tests", False, 0, 0, "")]


def print_order(record: Record) -> None:
    for entry in record.ordered(today()):
        reason = "gate" if entry.is_gate else describe(record.rows[entry.name].due)
        print(f"{reason:14} {entry.estimate_s:4.0f} s  {entry.name}")


def parse_arguments(words: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("action", choices=["ci", "long", "heavy"])
    parser.add_argument("commands", nargs="*", help="further entries")
    parser.add_argument("-k", dest="words", action="append", help="only the entries whose names contain this")
    parser.add_argument("--list", action="store_true", help="print the entries in their order, and run none")
    parser.add_argument("--minutes", type=float, help="the budget after the build (default: 20 for ci, else none)")
    parser.add_argument("--elapsed", type=float, default=0, help="the seconds since the start of CI")
    parser.add_argument("--profile", default="local", help="Cargo's profile")
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone with the project's history")
    parser.add_argument("--record", type=Path, help="the file that keeps each entry's last result and time")
    parser.add_argument("--skip", default="", help="names of heavy suites to leave out, separated by spaces")
    args = parser.parse_intermixed_args(words)
    names = [suite.name for suite in SUITES]
    if unknown := set(args.skip.split()) - set(names):
        parser.error(f"no suite {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    if args.minutes is not None and not args.minutes >= 0:
        parser.error("--minutes must be 0 or more")
    args.suites = [suite for suite in SUITES if suite.name not in args.skip.split()]
    return args


def main(words: list[str]) -> int:
    args = parse_arguments(words)
    if args.list:
        print_order(open_record(args))
        return 0
    results = run_action(args)
    if args.skip:
        print(f"ci: left on request: {args.skip}")
    if times := os.environ.get("MILLRACE_TIMES"):
        # Each entry is one row; `make test` has written the rows of its own tests.
        run.record_times([replace(result, output="") for result in results], Path(times))
        print(f"ci: the time of each entry is in {times}")
    print(run.summary(results))
    return 0 if all(result.has_passed for result in results) else 2


if __name__ == "__main__":
    # Each job's supervisor ends its processes when this one dies.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    sys.exit(main(sys.argv[1:]))
