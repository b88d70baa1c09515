"""Chooses and runs the heavy suites of a CI run.

A suite has one or more slices. All of its slices are due when its inputs have changed since they last passed. Of the
other slices a few run in rotation, starting with the one that passed longest ago. A slice that would take the run past
its time limit is deferred, and stays due.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import shlex
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
# The whole CI run should end by these times, with slices that are due and with those in rotation.
DUE_LIMIT_S = 58 * 60
ROTATION_LIMIT_S = 45 * 60
# Estimated time that one run spends on rotation.
ROTATION_S = 5 * 60
# Without a record of a slice, inputs are compared with CI_BASE, or else with the last commit that is this much older.
BASE_AGE_S = 24 * 60 * 60


@dataclass(frozen=True)
class Suite:
    name: str
    # `{}` stands for the name of a slice.
    command: str
    # Git pathspecs of the code that mostly this suite tests.
    inputs: str
    # Estimated time of one slice on two cores.
    slice_s: int
    slices: tuple[str, ...] = ("",)
    # Downloads what the command would otherwise download itself.
    install: str = "true"
    # Slices that take much longer than the others, each with its own estimate.
    long_slices_s: tuple[tuple[str, int], ...] = ()


@dataclass(frozen=True)
class Slice:
    suite: Suite
    name: str
    digest: str
    is_due: bool
    passed_at: float

    @property
    def key(self) -> str:
        return f"{self.suite.name} {self.name}".strip()

    @property
    def estimate_s(self) -> int:
        return dict(self.suite.long_slices_s).get(self.name, self.suite.slice_s)


def test_modules(folder: str) -> tuple[str, ...]:
    return tuple(sorted(path.stem for path in (ROOT / folder).glob("test_*.py")))


def kubernetes_slices(size: int) -> tuple[str, ...]:
    listed = subprocess.check_output([sys.executable, "-B", ROOT / "tests/kubernetes/run.py", "--list"], text=True)
    names = [name for name in listed.split() if name != "install"]
    return tuple(" ".join(names[first : first + size]) for first in range(0, len(names), size))


def all_suites() -> list[Suite]:
    return [
        Suite(
            "packages",
            "make test-packages",
            "deploy/*.py crates/checkpoint/src/hub* crates/model/src/device/gpu_check* crates/node/src/serve/weights* "
            "crates/control/src/weights.rs",
            slice_s=200,
        ),
        Suite(
            "wheel",
            "make test-wheel TESTS={}",
            "pyproject.toml deploy/wheel deploy/dist.py deploy/test_wheel.py deploy/systemd .github",
            slice_s=120,
            slices=("Pip", "Tools", "CudaExtra"),
        ),
        Suite(
            "weights",
            "make test-weights WEIGHTS={}",
            "crates/model/tests/data crates/checkpoint/src/families/granite* crates/checkpoint/src/families/olmo2.rs",
            slice_s=60,
            slices=("granite-4.0-350m", "olmo-2-0425-1b-instruct"),
        ),
        Suite(
            "namespaces",
            "make test-namespaces",
            "crates/net crates/millctl/src/local crates/model/src/ranks crates/node/src/serve/hosts.rs",
            slice_s=30,
            install="command -v ip || { apt-get update -qq && apt-get install -qqy iproute2; }",
        ),
        Suite(
            "planted-bugs",
            "make sim MUTANTS=1 SEEDS=1",
            "tests/sim crates/control crates/types/src/planted*",
            slice_s=420,
        ),
        Suite(
            "cuda",
            "make test-cuda TESTS={}",
            "tests/cuda kernels/*cuda* crates/c10d crates/model/src/cuda crates/model/src/device* "
            "crates/model/src/forward crates/options/src/defaults.rs",
            slice_s=70,
            slices=test_modules("tests/cuda"),
            install="make setup-cuda",
            long_slices_s=(("test_mock_driver", 240),),
        ),
        Suite(
            "clients",
            "make test-clients",
            "tests/clients crates/api coordinator/src/http",
            slice_s=240,
            install="tests/clients/run --version",
        ),
        Suite(
            "agents",
            "make test-agents",
            "tests/agents crates/api/src/adapters* coordinator/src/http/stored*",
            slice_s=90,
        ),
        Suite(
            "observability",
            "make test-observability TESTS={}",
            "tests/observability coordinator/*ui* *metrics.rs crates/net/src/telemetry* deploy/helm/millrace/files "
            "crates/millctl/src/chat*",
            slice_s=90,
            slices=test_modules("tests/observability"),
            install="tests/observability/install-tools",
        ),
        Suite(
            "kubernetes",
            "make test-kubernetes SCENARIOS={}",
            "tests/kubernetes deploy/helm deploy/containers docs/kubernetes.md crates/memory",
            slice_s=300,
            slices=kubernetes_slices(5),
            install="tests/kubernetes/install-tools",
        ),
        Suite(
            "upgrade",
            "make test-upgrade RELEASE={}",
            "tests/released tests/e2e/tests/e2e/upgrade.rs crates/types/src/message* crates/core/src/cluster* "
            "crates/types/src/version.rs crates/log",
            slice_s=270,
            slices=tuple(sorted(path.name for path in (ROOT / "tests/data/released").iterdir())),
        ),
    ]


class History:
    """What git and the record of earlier runs say about the slices."""

    def __init__(self, repository: Path, record: Path | None) -> None:
        self.repository, self.record = repository, record
        self.passed: dict[str, Any] = json.loads(record.read_text()) if record and record.exists() else {}
        self.head = self.git("rev-parse", "HEAD")
        before = int(self.git("log", "-1", "--format=%ct")) - BASE_AGE_S
        self.base = os.environ.get("CI_BASE") or self.git("rev-list", "-1", f"--before=@{before}", "HEAD")

    def git(self, *words: str) -> str:
        return subprocess.check_output(["git", "-C", self.repository, *words], text=True).strip()

    def slices(self, suite: Suite) -> list[Slice]:
        inputs = ["--", *suite.inputs.split()]
        content = self.git("ls-files", "--stage", *inputs) + self.git("diff", *inputs)
        digest = hashlib.sha256(content.encode()).hexdigest()
        has_changed = not self.base or bool(self.git("diff", "--name-only", self.base, *inputs))
        found = []
        for name in suite.slices:
            last = self.passed.get(suite.name, {}).get(name)
            is_due = last["digest"] != digest if last else has_changed
            found.append(Slice(suite, name, digest, is_due, last["at"] if last else 0))
        return found

    def note(self, it: Slice, has_passed: bool) -> None:
        """A slice that has not passed matches no digest, so it is due in the next run."""
        entry = {"digest": it.digest, "at": time.time()} if has_passed else {"digest": None, "at": it.passed_at}
        self.passed.setdefault(it.suite.name, {})[it.name] = entry
        if self.record:
            partial = self.record.with_suffix(".part")
            partial.write_text(json.dumps(self.passed, indent=1))
            partial.replace(self.record)


def plan(slices: list[Slice], commit: str) -> list[Slice]:
    """All slices that are due, then those in rotation. The commit breaks ties, so that new machines also rotate."""
    ordered = sorted(slices, key=lambda it: (it.passed_at, hashlib.sha256(f"{commit} {it.key}".encode()).digest()))
    chosen, rotation_s = [it for it in ordered if it.is_due], 0
    for it in ordered:
        if not it.is_due and rotation_s < ROTATION_S:
            chosen.append(it)
            rotation_s += it.estimate_s
    return chosen


def fits(candidate: Slice, elapsed_s: float) -> bool:
    return elapsed_s + candidate.estimate_s <= (DUE_LIMIT_S if candidate.is_due else ROTATION_LIMIT_S)


def succeeds(command: str) -> bool:
    return subprocess.run(command, shell=True, cwd=ROOT, check=False).returncode == 0


def run(slices: list[Slice], history: History, elapsed_s: float | None) -> bool:
    """Without `elapsed_s` there is no time limit. The first slice always runs, so that a slow machine also rotates."""
    begun = time.monotonic()
    results: list[str] = []
    for it in slices:
        started = time.monotonic()
        if results and elapsed_s is not None and not fits(it, elapsed_s + started - begun):
            results.append(f"{it.key}: DEFERRED for lack of time")
            if it.is_due:
                history.note(it, has_passed=False)
            continue
        print(f"ci: {it.key}: running", flush=True)
        has_passed = succeeds(it.suite.install) and succeeds(it.suite.command.format(shlex.quote(it.name)))
        history.note(it, has_passed)
        results.append(f"{it.key}: {'passed' if has_passed else 'FAILED'} in {time.monotonic() - started:.0f} s")
        print(f"ci: {results[-1]}", flush=True)
    print("ci: heavy suites:", *results, sep="\n  ")
    return not any(": FAILED" in result for result in results)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["list", "install", "run"])
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone with the project's history")
    parser.add_argument("--record", type=Path, help="the file that keeps when each slice last passed")
    parser.add_argument("--all", action="store_true", help="take every slice")
    parser.add_argument("--skip", default="", help="names of suites to leave out, separated by spaces")
    parser.add_argument("--elapsed-s", type=float, help="time that the CI run has taken so far; turns the limits on")
    args = parser.parse_args()
    suites, history = all_suites(), History(args.repository, args.record)
    names, skipped = [suite.name for suite in suites], args.skip.split()
    if unknown := set(skipped) - set(names):
        parser.error(f"no suite {', '.join(sorted(unknown))}; choose from {', '.join(names)}")
    slices = [it for suite in suites if suite.name not in skipped for it in history.slices(suite)]
    chosen = slices if args.all else plan(slices, history.head)
    print("".join(f"ci: {name}: SKIPPED on request\n" for name in skipped), end="", flush=True)
    if args.action == "list":
        print("".join(f"{it.key}: {'due' if it.is_due else 'in rotation'}\n" for it in chosen), end="")
        return 0
    if args.action == "install":
        return sum(not succeeds(command) for command in dict.fromkeys(it.suite.install for it in chosen))
    return 0 if run(chosen, history, args.elapsed_s) else 1


if __name__ == "__main__":
    sys.exit(main())
