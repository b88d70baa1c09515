"""Chooses and runs the heavy suites.

CI runs one short case of each suite whose inputs have changed since it last passed, and names all that it left out.
`--all` runs every suite whole.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

ROOT = Path(__file__).resolve().parents[1]
# Without a record of a suite, inputs are compared with CI_BASE, or else with the last commit that is this much older.
BASE_AGE_S = 24 * 60 * 60


class Tests(Protocol):
    """A heavy suite, or a group of slow tests in affected.py."""

    @property
    def name(self) -> str: ...

    @property
    def inputs(self) -> str: ...


@dataclass(frozen=True)
class Suite:
    name: str
    # Git pathspecs of the code that mostly this suite tests.
    inputs: str
    # Together, these commands run all of it.
    whole: tuple[str, ...]
    # Commands that take about a minute each. The commit chooses one.
    cases: tuple[str, ...]
    # Downloads what a command would otherwise download itself.
    install: str = "true"


def make(target: str, variable: str, *values: str) -> tuple[str, ...]:
    return tuple(f"make {target} {variable}='{value}'" for value in values)


RELEASES = sorted(path.name for path in (ROOT / "tests/data/released").iterdir())
# Every short case of the CUDA suite has these tests.
GPU_START = "check_measure_and_warm_up every_kernel_has_a_case"
SUITES = (
    Suite(
        "oldest-python",
        ".ci/*.py deploy/fetch.py deploy/download.py deploy/test_fetch.py docs/generate_cli.py tests/run.py "
        "tests/harness",
        whole=("make test-oldest-python",),
        cases=("make test-oldest-python",),
    ),
    Suite(
        "packages",
        "deploy/*.py crates/checkpoint/src/hub* crates/model/src/device/gpu_check* crates/node/src/serve/weights* "
        "crates/control/src/weights.rs tests/harness",
        whole=("make test-packages",),
        cases=make("test-packages", "TESTS", "install_can_be_repeated Pull", "a_machine to_itself"),
    ),
    Suite(
        "wheel",
        "pyproject.toml deploy/wheel deploy/dist.py deploy/test_wheel.py deploy/systemd .github",
        whole=("make test-wheel",),
        cases=make("test-wheel", "TESTS", "actionlint no_library_of_the_builder without_torch"),
        install="deploy/wheel/install-tools",
    ),
    Suite(
        "weights",
        "crates/model/tests/data crates/checkpoint/src/families/granite* crates/checkpoint/src/families/olmo2.rs",
        whole=("make test-weights",),
        cases=make("test-weights", "WEIGHTS", "granite-4.0-350m"),
    ),
    Suite(
        "namespaces",
        "crates/net crates/millctl/src/local crates/millctl/src/dir_lock.rs crates/model/src/ranks crates/node-main "
        "crates/node/src/serve/hosts.rs",
        whole=("make test-namespaces",),
        cases=("make test-namespaces",),
        install="command -v ip || { apt-get update -qq && apt-get install -qqy iproute2; }",
    ),
    Suite(
        "planted-bugs",
        "tests/sim crates/control crates/types/src/planted.rs",
        whole=("make sim MUTANTS=1",),
        cases=make("sim SEEDS=1", "MUTANTS", "Skip", "Turn", "Credit", "Delta"),
    ),
    Suite(
        "matrix",
        "tests/e2e/src/matrix tests/e2e/src/bin",
        whole=("make matrix",),
        cases=(),
    ),
    Suite(
        "cuda",
        "tests/cuda tests/harness kernels/*cuda* crates/c10d crates/model/src/cuda crates/model/src/device* "
        "crates/model/src/forward crates/options/src/defaults.rs",
        whole=("make test-cuda LARGE=1",),
        cases=make(
            "test-cuda",
            "TESTS",
            f"{GPU_START} test_async.MockDriver illegal_address",
            f"{GPU_START} test_async.NullDevice",
            f"{GPU_START} offloading_in_bf16 the_startup_check_runs",
            f"{GPU_START} SideStreams lost_in_the_warm_up",
        ),
        install="make setup-cuda",
    ),
    Suite(
        "clients",
        "tests/clients tests/harness crates/api coordinator/src/http",
        whole=("make test-clients",),
        cases=make("test-clients", "PYTEST_ARGS", "test_sdks.py test_openai_fields.py test_anthropic_fields.py"),
        install="tests/clients/run --version",
    ),
    Suite(
        "agents",
        "tests/agents tests/harness crates/api/src/adapters* coordinator/src/http/stored*",
        whole=("make test-agents",),
        cases=make("test-agents", "TESTS", "test_codex", "tenants_responses s3_hangs vercel"),
    ),
    Suite(
        "observability",
        "tests/observability coordinator/*ui* *metrics.rs crates/net/src/telemetry* deploy/helm/millrace/files "
        "crates/millctl/src/chat* tests/harness",
        whole=("make test-observability",),
        cases=make("test-observability", "TESTS", "one_connected_trace loses_its_gateway vllm_metrics"),
        install="tests/observability/install-tools",
    ),
    Suite(
        "kubernetes",
        "tests/kubernetes deploy/helm deploy/containers crates/memory",
        whole=("make test-kubernetes",),
        cases=make("test-kubernetes", "SCENARIOS", "install"),
        install="tests/kubernetes/install-tools",
    ),
    Suite(
        "upgrade",
        "tests/released/build_programs.py tests/e2e/tests/e2e/upgrade.rs crates/types/src/message* "
        "crates/core/src/cluster* crates/types/src/version.rs crates/log",
        whole=make("test-upgrade", "RELEASE", *RELEASES),
        cases=make("test-upgrade", "RELEASE", "f74ae7f"),
    ),
)


class History:
    """What git and the record of earlier runs say about the suites."""

    def __init__(self, repository: Path, record: Path | None) -> None:
        self.repository, self.record = repository, record
        # The digest of the inputs with which each suite passed, or None after a failure.
        self.passed: dict[str, str | None] = json.loads(record.read_text()) if record and record.exists() else {}
        self.head = self.git("rev-parse", "HEAD")
        before = int(self.git("log", "-1", "--format=%ct")) - BASE_AGE_S
        self.base = os.environ.get("CI_BASE") or self.git("rev-list", "-1", f"--before=@{before}", "HEAD")

    def git(self, *words: str) -> str:
        return subprocess.check_output(["git", "-C", self.repository, *words], text=True).strip()

    def digest(self, suite: Tests) -> str:
        inputs = ["--", *suite.inputs.split()]
        content = self.git("ls-files", "--stage", *inputs) + self.git("diff", *inputs)
        return hashlib.sha256(content.encode()).hexdigest()

    def is_due(self, suite: Tests) -> bool:
        if suite.name in self.passed:
            return self.passed[suite.name] != self.digest(suite)
        return not self.base or bool(self.git("diff", "--name-only", self.base, "--", *suite.inputs.split()))

    def note(self, suite: Tests, has_passed: bool) -> None:
        self.passed[suite.name] = self.digest(suite) if has_passed else None
        if self.record:
            partial = self.record.with_suffix(".part")
            partial.write_text(json.dumps(self.passed, indent=1))
            partial.replace(self.record)


@dataclass(frozen=True)
class Plan:
    suite: Suite
    commands: tuple[str, ...]
    # What does not run, and why; empty if the suite runs whole.
    left_out: str


def plan(suite: Suite, history: History, is_whole: bool) -> Plan:
    if is_whole:
        return Plan(suite, suite.whole, "")
    if not suite.cases:
        return Plan(suite, (), "all (it has no short case)")
    if not history.is_due(suite):
        return Plan(suite, (), "all (its inputs have not changed)")
    case = suite.cases[int(history.head, 16) % len(suite.cases)]
    return Plan(suite, (case,), "" if (case,) == suite.whole else f"all but `{case}`")


def succeeds(command: str) -> bool:
    return subprocess.run(command, shell=True, cwd=ROOT, check=False).returncode == 0


def run(plans: list[Plan], history: History) -> list[str]:
    """Runs every command, whichever others fail, and returns a line for each."""
    results = []
    for it in (it for it in plans if it.commands):
        started = time.monotonic()
        print(f"ci: {it.suite.name}: running", flush=True)
        outcomes = [succeeds(command) for command in it.commands] if succeeds(it.suite.install) else [False]
        has_passed = all(outcomes)
        history.note(it.suite, has_passed)
        seconds = time.monotonic() - started
        results.append(f"{it.suite.name}: {'passed' if has_passed else 'FAILED'} in {seconds:.0f} s")
        if times := os.environ.get("MILLRACE_TIMES"):
            with open(times, "a") as record:
                print(f"suite {it.suite.name}", f"{seconds:.1f}", "", sep="\t", file=record)
        print(f"ci: {results[-1]}", flush=True)
    return results


def report(plans: list[Plan], results: list[str]) -> str:
    omissions = [f"left out of {it.suite.name}: {it.left_out}" for it in plans if it.left_out]
    return "".join(f"ci: {line}\n" for line in results + omissions)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["list", "install", "run"])
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone with the project's history")
    parser.add_argument("--record", type=Path, help="the file that keeps with which inputs each suite last passed")
    parser.add_argument("--report", type=Path, help="write the closing lines to this file instead of printing them")
    parser.add_argument("--all", action="store_true", help="run every suite whole")
    parser.add_argument("--skip", default="", help="names of suites to leave out, separated by spaces")
    args = parser.parse_args()
    names = [suite.name for suite in SUITES]
    if unknown := set(args.skip.split()) - set(names):
        parser.error(f"no suite {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    return args


def main() -> int:
    args = parse_arguments()
    history, skipped = History(args.repository, args.record), args.skip.split()
    plans = [Plan(it, (), "all (on request)") if it.name in skipped else plan(it, history, args.all) for it in SUITES]
    if args.action == "list":
        print(report(plans, [command for it in plans for command in it.commands]), end="")
        return 0
    if args.action == "install":
        return sum(not succeeds(it.suite.install) for it in plans if it.commands)
    results = run(plans, history)
    if args.report:
        args.report.write_text(report(plans, results))
    else:
        print(report(plans, results), end="")
    return int(any(": FAILED" in result for result in results))


if __name__ == "__main__":
    sys.exit(main())
