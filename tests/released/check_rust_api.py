"""Type-checks the tests, examples and programs of released commits, unchanged, against today's crates.

rustc reads each old target against the metadata that `make check` leaves, so no crate of today is checked twice.
A target that has passed is checked again only when a crate that it uses has changed.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Iterator

ROOT = Path(__file__).resolve().parents[2]
PROFILE = "local"
# The command of `make check`. With other arguments for clippy, Cargo would lint the workspace again.
CLIPPY = (
    f"cargo clippy --profile {PROFILE} --workspace --all-targets --features tch/doc-only"
    " --keep-going --message-format json -- -D warnings"
)


@dataclass(frozen=True)
class Target:
    """A test, example or program of a release."""

    name: str
    source: str
    # Today's metadata of the crates that it may use, by their names in Rust.
    externs: dict[str, Path]
    environment: dict[str, str]
    # Holds the state of `externs` at the last pass.
    stamp: Path


def metadata(workspace: Path, option: str = "--no-deps") -> Any:
    command = ["cargo", "metadata", "--format-version=1", option, f"--manifest-path={workspace / 'Cargo.toml'}"]
    return json.loads(subprocess.check_output(command, cwd=ROOT))


def extract(repository: Path, commit: str, to: Path) -> None:
    """`to` appears only when it is complete."""
    archive = subprocess.run(["git", "-C", str(repository), "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        sys.exit(f"{repository} lacks release {commit}; in a shallow clone, run `git fetch --unshallow`")
    to.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=to.parent) as scratch:
        subprocess.run(["tar", "-x", "-C", scratch, "--one-top-level=tree"], input=archive.stdout, check=True)
        Path(scratch, "tree").rename(to)


def releases() -> list[str]:
    return sorted(folder.name for folder in (ROOT / "tests/data/released").iterdir())


def checked_libraries() -> dict[str, Path]:
    """What rustc loads of each library, by package id."""
    done = subprocess.run(CLIPPY.split(), cwd=ROOT, stdout=subprocess.PIPE, check=False)
    libraries = {}
    for message in map(json.loads, done.stdout.splitlines()):
        if message["reason"] == "compiler-artifact" and not message["profile"]["test"]:
            kind, files = message["target"]["kind"], [Path(name) for name in message["filenames"]]
            # A library that also has code was compiled for a build script.
            if "proc-macro" in kind or ("lib" in kind and [file.suffix for file in files] == [".rmeta"]):
                libraries[message["package_id"]] = files[0]
    return libraries


def todays_crates(today: Any) -> dict[str, tuple[str, Path]]:
    """The Rust name and the metadata of each member's library and of its direct dependencies, by package name."""
    libraries, members = checked_libraries(), today["workspace_members"]
    for package in today["packages"]:
        has_library = any("lib" in target["kind"] for target in package["targets"])
        if has_library and package["id"] in members and package["id"] not in libraries:
            sys.exit(f"the library of {package['name']} must pass clippy first: run `make check`")
    direct = {used for node in today["resolve"]["nodes"] if node["id"] in members for used in node["dependencies"]}
    return {
        package["name"]: (target["name"], libraries[package["id"]])
        for package in today["packages"]
        if package["id"] in libraries and (package["id"] in direct or package["id"] in members)
        for target in package["targets"]
        if {"lib", "proc-macro"} & set(target["kind"])
    }


def environment(package: Any) -> dict[str, str]:
    """The variables of Cargo that sources read at compile time."""
    programs = (target["name"] for target in package["targets"] if "bin" in target["kind"])
    folder = str(Path(package["manifest_path"]).parent)
    return {
        "CARGO_MANIFEST_DIR": folder,
        "CARGO_TARGET_TMPDIR": folder,
        "CARGO_PKG_NAME": package["name"],
        "CARGO_PKG_VERSION": package["version"],
        **{f"CARGO_BIN_EXE_{name}": name for name in programs},
    }


def targets(source: Path, crates: dict[str, tuple[str, Path]]) -> Iterator[Target]:
    """Every target of the release in `source` that uses the product's crates from outside."""
    for package in metadata(source)["packages"]:
        is_test_package = source / "tests" in Path(package["manifest_path"]).parents
        used = [package["name"], *(dependency["name"] for dependency in package["dependencies"])]
        externs = dict(crates[name] for name in used if name in crates)
        for target in package["targets"]:
            kind = target["kind"][0]
            if kind in ("test", "example", "bin") or (kind == "lib" and is_test_package):
                name = f"{package['name']}-{kind}-{target['name']}"
                yield Target(name, target["src_path"], externs, environment(package), source.parent / f"{name}.passed")


def compiles(target: Target) -> bool:
    command = ["rustc", "--edition=2024", "--test", "--cap-lints=allow", "--crate-name=released", target.source]
    command += [f"--emit=metadata={target.stamp.with_suffix('.rmeta')}"]
    command += sorted({f"-Ldependency={path.parent}" for path in target.externs.values()})
    command += [f"--extern={name}={path}" for name, path in target.externs.items()]
    state = json.dumps([command, [path.stat().st_mtime_ns for path in target.externs.values()]])
    if target.stamp.exists() and target.stamp.read_text() == state:
        return True
    done = subprocess.run(command, cwd=ROOT, env={**os.environ, **target.environment}, capture_output=True, check=False)
    if done.returncode == 0:
        target.stamp.write_text(state)
    else:
        print(f"{target.name}:\n{done.stderr.decode()}", file=sys.stderr)
    return done.returncode == 0


def check(commit: str, old: list[Target]) -> bool:
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
        passed = sum(pool.map(compiles, old))
    print(f"{commit}: {passed} of {len(old)} targets compile")
    return 0 < passed == len(old)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone that has the releases")
    parser.add_argument("--only", nargs="+", choices=releases(), default=releases(), help="check only these releases")
    args = parser.parse_args()
    today = metadata(ROOT, f"--filter-platform={platform.machine()}-unknown-linux-gnu")
    crates, results = todays_crates(today), []
    for commit in args.only:
        source = Path(today["target_directory"], "released", commit, "source")
        if not source.exists():
            extract(args.repository, commit, source)
        results.append(check(commit, list(targets(source, crates))))
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
