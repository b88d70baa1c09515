"""Runs the workspace's tests in one pool: `quick` for `make test`, `long` for `make test-long`.

Cargo runs one test executable at a time, so cores stand idle while clusters wait for elections and timeouts. Here the
clusters run from the start, and the other jobs share the cores, longest first. Every job runs, whichever others fail.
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


def run(job: Job) -> Result:
    """Output goes to a file, because a process that a failed test leaves behind would keep a pipe open."""
    started = time.monotonic()
    with tempfile.TemporaryFile("a+", errors="replace") as log:
        try:
            done = subprocess.run(
                job.command,
                cwd=job.cwd,
                env=job.env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                timeout=JOB_TIMEOUT_S,
                check=False,
            )
            has_passed = done.returncode == 0
        except (OSError, subprocess.TimeoutExpired) as error:
            print(error, file=log)
            has_passed = False
        log.seek(0)
        result = Result(job.name, has_passed, time.monotonic() - started, log.read())
    if not (has_passed and "\nrunning 0 tests\n" in result.output):
        with printing:
            print(f"--- {job.name}: {'passed' if has_passed else 'FAILED'} in {result.seconds:.0f} s")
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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=FILTERS)
    parser.add_argument("commands", nargs="*", help="further jobs for the pool")
    parser.add_argument("--profile", default="local", help="Cargo's profile")
    args = parser.parse_intermixed_args()
    found = executables(args.profile)
    [e2e] = [job for job in found if job.name == CLUSTERS]
    jobs = [Job(command, shlex.split(command)) for command in args.commands]
    results = run_pool(jobs + [in_process(job, args.suite) for job in found], clusters(e2e, args.suite))
    print(summary(results))
    return 0 if all(result.has_passed for result in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError:
        sys.exit("the tests did not build; the cause is above")
