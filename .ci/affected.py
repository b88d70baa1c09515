"""Runs the slow tests that a change can affect, and a share of the others.

The slow tests are in groups. A group runs whole when its inputs have changed since it last passed, or when one of its
tests failed in the last run. Otherwise the commit chooses a share of it. A test that is in no group always runs.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from suites import ROOT, History

sys.path.insert(0, str(ROOT / "tests"))

import run


@dataclass(frozen=True)
class Group:
    name: str
    # Git pathspecs of the code that the group's tests mainly exercise, and of the tests themselves.
    inputs: str
    # The starts of its tests' ids. An id is the job's name, a space and the test's name.
    prefixes: tuple[str, ...]
    # While the inputs are unchanged, one test in this many runs.
    rotation: int = 4


def clusters(name: str, modules: str, inputs: str, rotation: int = 4) -> Group:
    """The cluster tests in these modules of tests/e2e."""
    sources = " ".join(f"tests/e2e/tests/e2e/{module}*" for module in modules.split())
    prefixes = tuple(f"clusters e2e::{module}::" for module in modules.split())
    return Group(f"{name} clusters", f"{inputs} {sources} tests/e2e/src", prefixes, rotation)


KERNELS = "kernels crates/types .cargo Cargo.lock"
READERS = "crates/checkpoint crates/files crates/memory tests/data/tiny* tests/data/published tests/data/quantized"
ENGINE = (
    f"{KERNELS} {READERS} crates/model crates/c10d crates/options deploy/fetch.py tests/data/converted "
    "tests/data/drafts tests/data/lora tests/data/vision tests/data/smolvlm tests/data/*.jsonl"
)
# The engine's tests and the model families' clusters drive the real scheduler.
SCHEDULER = "crates/core/src/batch* crates/core/src/pool* crates/core/src/speculate*"
NODE = f"{SCHEDULER} crates/core/src/node* crates/node crates/storage crates/types"

GROUPS = (
    Group("kernel tests", KERNELS, ("kernels ",), rotation=8),
    Group("model tests", f"{ENGINE} {SCHEDULER}", ("crates/model ",), rotation=8),
    Group("checkpoint tests", f"{READERS} crates/types Cargo.lock", ("crates/checkpoint ",)),
    Group("log tests", "crates/log Cargo.lock", ("crates/log ",)),
    clusters("family", "families golden heads images lora ranks rerank speculation windows", f"{ENGINE} {NODE}", 8),
    clusters(
        "breakpoint",
        "breakpoints",
        f"{NODE} crates/core/src/tier* crates/api/src/generation* crates/api/src/chat/prompt.rs tests/data/templates",
    ),
    clusters(
        "KV",
        "handover kv_port migration pressure relay tiers zones",
        f"{NODE} crates/core/src/tier* crates/core/src/transfer* crates/net crates/control/src/migrate* "
        "crates/storage tests/load/dozen.py tests/load/mock_* tests/harness",
    ),
    clusters(
        "routing",
        "capabilities fairness misses models operations quarantine route scheduling sessions standby",
        "crates/core/src/route* crates/core/src/holders* crates/control coordinator/src/dispatch* "
        "coordinator/src/journal*",
    ),
    clusters(
        "API",
        "agents api gateway isolation resumed_adapters slow_client stored_responses tenants",
        "crates/api crates/proxy coordinator/src/http",
    ),
    clusters(
        "operator",
        "identity millctl pods refusals",
        "crates/millctl crates/options crates/node-main crates/net coordinator/src/admin* coordinator/src/auto_join.rs "
        "coordinator/src/cli.rs coordinator/src/config.rs coordinator/src/lifecycle.rs coordinator/src/serve.rs",
    ),
    clusters(
        "consensus",
        "faults leader liveness matrix policy replicas revocation soak upgrade",
        "crates/log crates/net crates/types crates/core/src/cluster* crates/control/src/drive* coordinator/src/links* "
        "coordinator/src/duties.rs coordinator/src/propose.rs coordinator/src/re* coordinator/src/state.rs "
        "tests/data/released",
    ),
)


@dataclass(frozen=True)
class Choice:
    """What runs of one group."""

    group: Group
    is_due: bool
    chosen: list[str]
    left_out: list[str]


def list_tests(job: run.Job) -> list[str]:
    """The ids of the tests that the job would run."""
    listing = subprocess.check_output([*job.command, "--list"], cwd=job.cwd, env=job.env, text=True)
    return [f"{job.name} {line.rpartition(':')[0]}" for line in listing.splitlines() if line.endswith(": test")]


def choose(group: Group, tests: list[str], history: History) -> Choice:
    members = sorted(test for test in tests if test.startswith(group.prefixes))
    if history.is_due(group):
        return Choice(group, True, members, [])
    chosen = members[int(history.head, 16) % group.rotation :: group.rotation]
    return Choice(group, False, chosen, [test for test in members if test not in chosen])


def without(job: run.Job, tests: list[str], left_out: set[str]) -> run.Job:
    """The job with only those of its `tests` that are not left out."""
    if left_out.isdisjoint(tests):
        return job
    names = [test[len(job.name) + 1 :] for test in tests if test not in left_out]
    # With --exact, the job's own filters match no test.
    return replace(job, command=[*job.command, "--exact", *names])


def has_failed(choice: Choice, results: list[run.Result]) -> bool:
    """A job that fails without naming a test counts against every group that had a test in it."""
    for result in results:
        if result.has_passed:
            continue
        failed = [f"{result.name} {name}" for name, _ in run.FAILED.findall(result.output)]
        has_ended = "\ntest result: " in result.output
        if failed and has_ended:
            if set(failed) & set(choice.chosen):
                return True
        elif any(test.startswith(f"{result.name} ") for test in choice.chosen):
            return True
    return False


def note(choices: list[Choice], results: list[run.Result], history: History) -> None:
    """A group that only ran in part is not recorded as passed."""
    for choice in choices:
        if has_failed(choice, results):
            history.note(choice.group, has_passed=False)
        elif choice.is_due:
            history.note(choice.group, has_passed=True)


def report(choices: list[Choice]) -> str:
    lines = []
    for choice in choices:
        if choice.left_out:
            count = f"{len(choice.left_out)} of {len(choice.left_out) + len(choice.chosen)}"
            lines.append(f"ci: left out of the {choice.group.name}: {count} (their inputs have not changed)\n")
    return "".join(lines)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commands", nargs="*", help="further jobs for the pool")
    parser.add_argument("--profile", default="local", help="Cargo's profile")
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone with the project's history")
    parser.add_argument("--record", type=Path, help="the file that keeps with which inputs each group last passed")
    parser.add_argument("--report", type=Path, help="also write what is left out to this file")
    return parser.parse_intermixed_args()


def main() -> int:
    args = parse_arguments()
    history = History(args.repository, args.record)
    jobs = run.suite_jobs("long", args.profile)
    listings = [list_tests(job) for job in jobs]
    tests = [test for listing in listings for test in listing]
    for group in GROUPS:
        for prefix in group.prefixes:
            if not any(test.startswith(prefix) for test in tests):
                sys.exit(f"the group '{group.name}' names '{prefix}', but no slow test starts so")
    choices = [choose(group, tests, history) for group in GROUPS]
    print(report(choices), end="", flush=True)
    if args.report:
        args.report.write_text(report(choices))
    left_out = {test for choice in choices for test in choice.left_out}
    results = run.run_all([without(job, listings[at], left_out) for at, job in enumerate(jobs)], args.commands)
    note(choices, results, history)
    return 0 if all(result.has_passed for result in results) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except subprocess.CalledProcessError as error:
        sys.exit(f"{error.cmd[0]} failed; the cause is above")
