"""Runs the workspace's tests in one pool: `quick` for `make test`, `long` for `make test-long`.

Cargo runs one test executable at a time, so cores stand idle while clusters wait for elections and timeouts. Here the
clusters run from the start, and the other jobs share the cores, longest first. Every job runs, whichever others fail.
Each job's time is appended to the file that MILLRACE_TIMES names.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import re
import shlex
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
JOB_TIMEOUT_S = 3 * 60 * 60 if os.environ.get("MILLRACE_SLICE") == "all" else 65 * 60
# Jobs that take longest, by the start of their names. The others follow in Cargo's order.
LONGEST_FIRST = (
    "make ",
    "crates/model",
    "tests/sim",
    "crates/net",
    "kernels",
    "crates/checkpoint",
    "crates/log",
    "crates/core",
)
CLUSTERS = "tests/e2e e2e"
# In-process tests are quick outside modules named `slow`, and cluster tests only inside modules named `quick`.
FILTERS = {"quick": ["--skip", "slow::"], "long": ["slow::"]}
CLUSTER_FILTERS = {"quick": ["::quick::"], "long": ["e2e::", "--skip", "::quick::"]}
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

printing = threading.Lock()


@dataclass(frozen=True)
class Job:
    name: str
    command: list[str]
    cwd: Path = ROOT
    env: dict[str, str] = field(default_factory=lambda: dict(os.environ))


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


def in_process(executable: Job, suite: str) -> Job:
    flags = ["-Zunstable-options", "--report-time", "--skip", "e2e::", *FILTERS[suite]]
    return replace(executable, command=[*executable.command, *flags])


def clusters(executable: Job, suite: str) -> Job:
    """Each test gets a thread, and tests/e2e/src/turns.rs decides how many clusters run at once."""
    command = [*executable.command, "--test-threads", "1024", *CLUSTER_FILTERS[suite]]
    return replace(executable, name="clusters", command=command)


def position(job: Job) -> int:
    return next((at for at, start in enumerate(LONGEST_FIRST) if job.name.startswith(start)), len(LONGEST_FIRST))


def execute(job: Job, log: IO[str]) -> tuple[bool, float]:
    """Returns whether the job passed, and its CPU seconds."""
    try:
        process = subprocess.Popen(
            job.command, cwd=job.cwd, env=job.env, stdin=subprocess.DEVNULL, stdout=log, stderr=log
        )
    except OSError as error:
        print(error, file=log)
        return False, 0.0

    def stop() -> None:
        print(f"timed out after {JOB_TIMEOUT_S} s", file=log, flush=True)
        process.kill()

    timeout = threading.Timer(JOB_TIMEOUT_S, stop)
    timeout.daemon = True
    timeout.start()
    _, process.returncode, usage = os.wait4(process.pid, 0)
    timeout.cancel()
    return process.returncode == 0, usage.ru_utime + usage.ru_stime


def run(job: Job) -> Result:
    """Output goes to a file, because a process that a failed test leaves behind would keep a pipe open."""
    started = time.monotonic()
    with tempfile.TemporaryFile("a+", errors="replace") as log:
        has_passed, cpu_seconds = execute(job, log)
        log.seek(0)
        result = Result(job.name, has_passed, time.monotonic() - started, cpu_seconds, log.read())
    if not (has_passed and "\nrunning 0 tests\n" in result.output):
        with printing:
            outcome = "passed" if has_passed else "FAILED"
            print(f"--- {job.name}: {outcome} in {result.seconds:.0f} s ({cpu_seconds:.0f} s of CPU)")
            print(result.output.strip(), end="\n\n", flush=True)
    return result


def run_pool(jobs: list[Job], beside: Job) -> list[Result]:
    """Holds a shared lock until `jobs` have ended. A cluster test that needs a quiet machine waits for it."""
    with tempfile.NamedTemporaryFile() as lock, ThreadPoolExecutor(1) as apart:
        fcntl.flock(lock, fcntl.LOCK_SH)
        last = apart.submit(run, replace(beside, env={**beside.env, "MILLRACE_TEST_LOCK": lock.name}))
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            results = list(pool.map(run, sorted(jobs, key=position)))
        fcntl.flock(lock, fcntl.LOCK_UN)
        return [*results, last.result()]


def record_times(results: list[Result], path: Path) -> None:
    """Appends a row for each job and each long test: the name, seconds and, for a job, CPU seconds."""
    with path.open("a") as record:
        for result in results:
            print(result.name, f"{result.seconds:.1f}", f"{result.cpu_seconds:.1f}", sep="\t", file=record)
            for match in TEST_TIME.finditer(result.output):
                test = match[1] or match[3]
                seconds = float(match[2] or match[4])
                if seconds >= RECORDED_TEST_MIN_S:
                    print(f"{result.name}: {test}", f"{seconds:.1f}", "", sep="\t", file=record)


def summary(results: list[Result]) -> str:
    """A job that fails without naming a test counts as one."""
    lines, passed, failed = [], 0, 0
    for result in results:
        names = FAILED.findall(result.output)
        failures = [] if result.has_passed else ["".join(name) for name in names] or ["see its output above"]
        lines += [f"FAILED {result.name}: {failure}" for failure in failures]
        failed += len(failures)
        passed += sum(int("".join(count)) for count in PASSED.findall(result.output))
    return "\n".join([*lines, f"{passed} passed, {failed} failed"])


def suite_jobs(suite: str, profile: str) -> list[Job]:
    """One job for each test executable, and one for the clusters."""
    found = executables(profile)
    [e2e] = [job for job in found if job.name == CLUSTERS]
    return [*(in_process(job, suite) for job in found), clusters(e2e, suite)]


def run_all(test_jobs: list[Job], commands: list[str]) -> list[Result]:
    """Runs the jobs of `suite_jobs` and further commands, and prints the summary."""
    [cluster_job] = [job for job in test_jobs if job.name == "clusters"]
    jobs = [Job(command, shlex.split(command)) for command in commands]
    jobs += [job for job in test_jobs if job is not cluster_job]
    results = run_pool(jobs, cluster_job)
    if times := os.environ.get("MILLRACE_TIMES"):
        record_times(results, Path(times))
    print(summary(results))
    return results


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=FILTERS)
    parser.add_argument("commands", nargs="*", help="further jobs for the pool")
    parser.add_argument("--profile", default="local", help="Cargo's profile")
    args = parser.parse_intermixed_args()
    results = run_all(suite_jobs(args.suite, args.profile), args.commands)
    return 0 if all(result.has_passed for result in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError:
        sys.exit("the tests did not build; the cause is above")
