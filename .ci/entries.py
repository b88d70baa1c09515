"""Lists the entries of the gate and the queue: every test that `make test` does not run."""

from __future__ import annotations

import functools
import json
import os
import subprocess
from dataclasses import replace
from pathlib import Path

from scheduler import Entry, run
from sources import ROOT, Source, definitions
from suites import Suite

LISTING_TIMEOUT_S = 120
CLUSTER_TIMEOUT_S = 10 * 60 * run.TIMEOUT_FACTOR
WHOLE_SUITE_TIMEOUT_S = 4 * 60 * 60
# The simulator's fixed seeds, and the fixtures of the releases.
GATE_AREAS = ("tests/sim", "e2e::upgrade")
# Every Rust test depends on these.
COMMON_INPUTS = "Cargo.toml Cargo.lock .cargo tests/data"
CLUSTER_INPUTS = f"{COMMON_INPUTS} *.rs crates coordinator kernels tests/e2e tests/harness tests/load"


def shell(command: str, **variables: str) -> run.Job:
    return run.Job(command, ["sh", "-c", command], env={**os.environ, **variables})


def gate_commands() -> list[Entry]:
    """Cargo locks its target directory, so the lints that call it are one entry."""
    return [
        Entry(shell("make test"), "quick", lane="alone", is_gate=True),
        Entry(shell("make --keep-going check-rust test-released-api"), "lints", is_gate=True),
        Entry(shell("make --keep-going check-python test-docs"), "lints", is_gate=True),
    ]


def output(job: run.Job, *arguments: str) -> str:
    command = [*job.command, *arguments]
    return subprocess.check_output(command, cwd=job.cwd, env=job.env, text=True, timeout=LISTING_TIMEOUT_S)


def slow_tests(executable: run.Job) -> list[str]:
    def listed(*flags: str) -> list[str]:
        lines = output(executable, "--list", *flags).splitlines()
        return [line.rpartition(":")[0] for line in lines if line.endswith(": test")]

    ignored = listed("--ignored")
    return [test for test in listed() if not run.is_quick(test) and test not in ignored]


def package_inputs() -> dict[Path, str]:
    """By a package's folder: that folder and those of the members that it depends on."""
    metadata = json.loads(output(shell("cargo metadata --format-version=1 --no-deps")))
    uses = {}
    for package in metadata["packages"]:
        members = {Path(used["path"]) for used in package["dependencies"] if "path" in used}
        uses[Path(package["manifest_path"]).parent] = members
    inputs = {}
    for folder in uses:
        reached = [folder]
        for member in reached:
            reached.extend(uses[member].difference(reached))
        inputs[folder] = " ".join([COMMON_INPUTS, *(str(member.relative_to(ROOT)) for member in reached)])
    return inputs


@functools.lru_cache(maxsize=None)
def functions(package: Path) -> list[tuple[str, Source]]:
    return [found for path in sorted(package.rglob("*.rs")) for found in definitions(path)]


def source_of(test: str, package: Path) -> Source:
    """Of several functions with the test's name, takes the one whose path has the most of its modules."""
    *modules, function = test.split("::")
    candidates = [source for name, source in functions(package) if name == function]
    return max(candidates, key=lambda source: sum(module in source.path for module in modules), default=Source())


def rust_test(executable: run.Job, test: str, inputs: str) -> Entry:
    job = replace(executable, name=f"{executable.name} {test}", command=[*executable.command, "--exact", test])
    area = str(executable.cwd.relative_to(ROOT))
    entry = Entry(job, area, inputs=inputs, source=source_of(test, executable.cwd), is_quiet=True)
    if executable.name == run.CLUSTERS and test.startswith(run.CLUSTER_TEST):
        job = replace(job, name=test, timeout_s=CLUSTER_TIMEOUT_S)
        area = "::".join(test.split("::")[:2])
        entry = replace(entry, job=job, area=area, lane="shared", inputs=CLUSTER_INPUTS, is_cluster_test=True)
    return replace(entry, is_gate=area in GATE_AREAS)


def fixed_seeds(programs: Path) -> list[Entry]:
    entries = []
    for line in (ROOT / "tests/sim/seeds.txt").read_text().splitlines():
        if arguments := line.partition("#")[0].split():
            job = run.Job(" ".join(["millrace-sim", *arguments]), [str(programs / "millrace-sim"), *arguments])
            entries.append(Entry(job, "tests/sim", inputs="crates tests/sim", is_gate=True, is_quiet=True))
    return entries


def programs_of(executables: list[run.Job]) -> Path:
    """Cargo puts test executables in `deps`, below the programs."""
    return Path(executables[0].command[0]).parents[1]


def long_tests(executables: list[run.Job]) -> list[Entry]:
    """The entries of `make test-long`."""
    programs = programs_of(executables)
    inputs = package_inputs()
    entries = []
    for found in executables:
        executable = replace(found, env={**found.env, "MILLRACE_BIN": str(programs)})
        entries += [rust_test(executable, test, inputs[executable.cwd]) for test in slow_tests(executable)]
    for area in GATE_AREAS:
        if not any(entry.area == area for entry in entries):
            raise LookupError(f"the gate names {area}, which has no slow test")
    cases = shell("python3 -B -m unittest discover -s tests/agents -p test_cases.py", MILLRACE_BIN=str(programs))
    source = Source.read(ROOT / "tests/agents/test_cases.py")
    entries.append(Entry(cases, "agent cases", inputs=f"{CLUSTER_INPUTS} tests/agents", source=source))
    return entries + fixed_seeds(programs)


def installed(suite: Suite, command: str, **variables: str) -> run.Job:
    return replace(shell(f"({suite.install}) && {command}", **variables), name=command)


def heavy_cases(suite: Suite, programs: Path) -> list[Entry]:
    entries = []
    for case in suite.cases:
        job = installed(suite, case.command, BIN=str(programs))
        entries.append(Entry(job, suite.name, case.lane, case.estimate_s, suite.inputs, case.source))
    return entries


def whole_suite(suite: Suite) -> list[Entry]:
    jobs = [replace(installed(suite, command), timeout_s=WHOLE_SUITE_TIMEOUT_S) for command in suite.whole]
    return [Entry(job, suite.name, "alone") for job in jobs]
