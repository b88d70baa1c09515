"""Runs a tier of the Rust tests in one pool, for `make test`, `make test-marked` and `make test-long`.

Cargo runs one test executable at a time, so cores stand idle while clusters wait for elections and timeouts. Here the
clusters run from the start, and the other jobs share the cores, longest first. Every job runs, whichever others fail.
Further commands that begin with `nice` run one after the other beside all that, on the CPU time that it leaves.
Each job's time is appended to the file that MILLRACE_TIMES names.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

ROOT = Path(__file__).resolve().parents[1]
SUPERVISE = [sys.executable, "-IS", str(ROOT / "tests/supervise.py")]
# With every slice, a sweep takes many times as long.
TIMEOUT_FACTOR = 9 if os.environ.get("MILLRACE_SLICE") == "all" or os.environ.get("MILLRACE_E2E") == "full" else 1
JOB_TIMEOUT_S = 30 * 60 * TIMEOUT_FACTOR
# The job of the clusters lasts as long as its whole tier, since some of its tests wait for a quiet machine.
TIER_TIMEOUTS_S = {"marked": 2.5 * JOB_TIMEOUT_S, "long": 4 * JOB_TIMEOUT_S}
LISTING_TIMEOUT_S = 120
POLL_S = 0.02
# Jobs that take longest, by the start of their names. The others follow in Cargo's order.
LONGEST_FIRST = (
    "crates/model",
    "tests/sim",
    "crates/net",
    "kernels",
    "crates/checkpoint",
    "crates/log",
    "crates/scheduler",
)
CLUSTERS = "clusters"
BACKGROUND = "nice -n 19 "
# In-process tests are quick outside modules named `slow`, and cluster tests only inside modules named `quick`.
SLOW = "slow::"
QUICK = "::quick::"
CLUSTER_TEST = "e2e::"
# CI runs the in-process tests, except those that only add seeds or types to another.
EXTENDED = "::extended_"
# Of the slow cluster tests it runs those named `ci_*`, and the releases'.
MARKED_CLUSTER_TEST = re.compile(r"::ci_|^e2e::upgrade::")
# Prints a test executable's command, folder and environment as Cargo would run it.
DESCRIBE = "import json, os, sys; print(json.dumps([sys.argv[1], os.getcwd(), dict(os.environ)]))"
# What Rust's harness and unittest print.
FAILED = re.compile(r"^test (\S+) (?:- should panic )?\.\.\. FAILED|^(?:FAIL|ERROR): (.+)", re.MULTILINE)
PASSED = re.compile(r"^test result: \w+\. (\d+) passed|^Ran (\d+) tests? in .*\n\nOK", re.MULTILINE)
# The time for which a cluster test held its turn, and the time of an in-process test.
TEST_TIME = re.compile(
    r"^turn of (\S+): ([\d.]+) s|^test (\S+) (?:- should panic )?\.\.\. \w+ <([\d.]+)s>", re.MULTILINE
)
# Shorter tests get no line of their own in the record of times.
RECORDED_TEST_MIN_S = 1.0
SLOWEST_SHOWN = 10

printing = threading.Lock()


@dataclass(frozen=True)
class Job:
    name: str
    command: list[str]
    cwd: Path = ROOT
    env: dict[str, str] = field(default_factory=lambda: dict(os.environ))
    timeout_s: float = JOB_TIMEOUT_S


@dataclass(frozen=True)
class Result:
    name: str
    has_passed: bool
    seconds: float
    # Includes the processes that the job waited for.
    cpu_seconds: float
    output: str


def executables(profile: str) -> list[Job]:
    """Cargo builds them first, if they are stale."""
    runner = f'target."cfg(unix)".runner = {json.dumps([sys.executable, "-Ic", DESCRIBE])}'
    command = ["cargo", "test", "--quiet", "--profile", profile, "--workspace", "--tests", "--config", runner]
    jobs = []
    for line in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        path, cwd, env = json.loads(line)
        name = f"{Path(cwd).relative_to(ROOT)} {Path(path).name.rpartition('-')[0]}"
        # The harness reports each test's time only with RUSTC_BOOTSTRAP.
        # LibTorch's threads must not spin on shared cores.
        jobs.append(Job(name, [path], Path(cwd), {**env, "RUSTC_BOOTSTRAP": "1", "OMP_WAIT_POLICY": "passive"}))
    return jobs


def is_in_tier(tier: str, test: str) -> bool:
    is_cluster_test = test.startswith(CLUSTER_TEST)
    is_quick = QUICK in test if is_cluster_test else SLOW not in test
    if is_quick:
        return tier == "quick"
    is_marked = bool(MARKED_CLUSTER_TEST.search(test)) if is_cluster_test else EXTENDED not in test
    return tier == "long" or tier == "marked" and is_marked


def is_selected(name: str, words: list[str]) -> bool:
    return not words or any(word in name for word in words)


def jobs_of(executable: Job, tier: str, words: list[str]) -> list[Job]:
    """A job for the executable's in-process tests of a tier, and one for its cluster tests, if it has any."""
    listing = subprocess.check_output([*executable.command, "--list"], env=executable.env, timeout=LISTING_TIMEOUT_S)
    tests = re.findall(r"^(\S+): test$", listing.decode(), re.MULTILINE)
    tests = [test for test in tests if is_in_tier(tier, test)]
    tests = [test for test in tests if is_selected(f"{executable.name} {test}", words)]

    jobs = []
    exact = [*executable.command, "--exact"]
    if in_process := [test for test in tests if not test.startswith(CLUSTER_TEST)]:
        jobs.append(replace(executable, command=[*exact, "-Zunstable-options", "--report-time", *in_process]))
    if clusters := [test for test in tests if test.startswith(CLUSTER_TEST)]:
        # Each test gets a thread, and tests/e2e/src/turns.rs decides how many clusters run at once.
        jobs.append(replace(executable, name=CLUSTERS, command=[*exact, "--test-threads", "1024", *clusters]))
    return jobs


def fixed_seeds() -> list[Job]:
    program = str(Path(os.environ["MILLRACE_BIN"], "millrace-sim"))
    worlds = [line.partition("#")[0].split() for line in (ROOT / "tests/sim/seeds.txt").read_text().splitlines()]
    return [Job(" ".join(["millrace-sim", *world]), [program, *world]) for world in worlds if world]


def position(job: Job) -> int:
    return next((at for at, start in enumerate(LONGEST_FIRST) if job.name.startswith(start)), len(LONGEST_FIRST))


def supervise(job: Job, log: IO[str]) -> Result:
    started = time.monotonic()
    command = [*SUPERVISE, *job.command]
    process = subprocess.Popen(command, cwd=job.cwd, env=job.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    has_timed_out = False
    while not os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
        has_timed_out = time.monotonic() - started > job.timeout_s
        if has_timed_out:
            os.kill(process.pid, signal.SIGTERM)
            break
        time.sleep(POLL_S)
    _, process.returncode, usage = os.wait4(process.pid, 0)
    if has_timed_out:
        print(f"\ntimed out after {job.timeout_s:.0f} s", file=log)
    log.seek(0)
    output = log.read()
    # Before Python 3.12, unittest passes when its filter matches no test.
    has_passed = process.returncode == 0 and not has_timed_out and "\nRan 0 tests in " not in output
    return Result(job.name, has_passed, time.monotonic() - started, usage.ru_utime + usage.ru_stime, output)


def execute(job: Job) -> Result:
    """Runs the job until it exits or times out. None of its processes outlives the call."""
    with tempfile.TemporaryFile("a+", errors="replace") as log:
        return supervise(job, log)


def show(result: Result) -> None:
    outcome = "passed" if result.has_passed else "FAILED"
    with printing:
        print(f"--- {result.name}: {outcome} in {result.seconds:.0f} s ({result.cpu_seconds:.0f} s of CPU)")
        print(result.output.strip(), end="\n\n", flush=True)


def run(job: Job) -> Result:
    result = execute(job)
    show(result)
    return result


def run_pool(jobs: list[Job]) -> list[Result]:
    """Holds a shared lock until only the clusters remain. A cluster test that needs a quiet machine waits for it."""
    background = [job for job in jobs if job.name.startswith(BACKGROUND)]
    others = [job for job in jobs if job.name != CLUSTERS and job not in background]
    with tempfile.NamedTemporaryFile() as lock, ThreadPoolExecutor(1) as apart:
        fcntl.flock(lock, fcntl.LOCK_SH)
        variables = {"MILLRACE_TEST_LOCK": lock.name}
        clusters = apart.map(run, [replace(job, env={**job.env, **variables}) for job in jobs if job.name == CLUSTERS])
        with ThreadPoolExecutor(1) as idle_time, ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            in_background = idle_time.map(run, background)
            results = [*pool.map(run, sorted(others, key=position)), *in_background]
        fcntl.flock(lock, fcntl.LOCK_UN)
        return [*results, *clusters]


def test_times(result: Result) -> list[tuple[float, str]]:
    """The seconds and the name of each of a job's tests."""
    matches = TEST_TIME.finditer(result.output)
    return [(float(match[2] or match[4]), f"{result.name}: {match[1] or match[3]}") for match in matches]


def record_times(results: list[Result], path: Path) -> None:
    """Appends a row for each job and each long test: the name, seconds and, for a job, CPU seconds."""
    with path.open("a") as record:
        for result in results:
            print(result.name, f"{result.seconds:.1f}", f"{result.cpu_seconds:.1f}", sep="\t", file=record)
            for seconds, test in test_times(result):
                if seconds >= RECORDED_TEST_MIN_S:
                    print(test, f"{seconds:.1f}", "", sep="\t", file=record)


def costs(results: list[Result]) -> str:
    """The slowest tests, whose seconds include their waits for a core, and the CPU time of all jobs."""
    slowest = sorted((timed for result in results for timed in test_times(result)), reverse=True)[:SLOWEST_SHOWN]
    lines = [f"{seconds:6.1f} s  {test}" for seconds, test in slowest]
    cpu_seconds = sum(result.cpu_seconds for result in results)
    return "\n".join(["slowest tests:", *lines, f"all jobs took {cpu_seconds:.0f} s of CPU"])


def summary(results: list[Result]) -> str:
    """A job that names no test counts as one."""
    lines, passed, failed = [], 0, 0
    for result in results:
        names = FAILED.findall(result.output)
        failures = [] if result.has_passed else ["".join(name) for name in names] or ["see its output above"]
        lines += [f"FAILED {result.name}: {failure}" for failure in failures]
        failed += len(failures)
        counts = [int("".join(count)) for count in PASSED.findall(result.output)]
        passed += sum(counts) if counts else result.has_passed
    return "\n".join([*lines, f"{passed} passed, {failed} failed"])


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="*", help="further jobs for the pool")
    parser.add_argument("--profile", default="local", help="Cargo's profile")
    parser.add_argument("--tier", choices=["quick", "marked", "long"], default="quick", help="long includes marked")
    parser.add_argument("-k", dest="words", action="append", default=[], help="only tests whose names contain this")
    args = parser.parse_intermixed_args()

    others = [Job(command, shlex.split(command)) for command in args.commands]
    if args.tier != "quick":
        others += fixed_seeds()
    jobs = [job for job in others if is_selected(job.name, args.words)]
    jobs += [job for executable in executables(args.profile) for job in jobs_of(executable, args.tier, args.words)]
    if not jobs:
        parser.error(f"no {args.tier} test's name contains {' or '.join(args.words)}")
    if args.tier in TIER_TIMEOUTS_S:
        jobs = [replace(job, timeout_s=TIER_TIMEOUTS_S[args.tier]) for job in jobs]

    results = run_pool(jobs)
    if times := os.environ.get("MILLRACE_TIMES"):
        record_times([replace(result, name=f"{args.tier}: {result.name}") for result in results], Path(times))
    print(costs(results))
    print(summary(results))
    return 0 if all(result.has_passed for result in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError:
        sys.exit("the tests did not build; the cause is above")
