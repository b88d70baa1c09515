"""Builds the newest release from the git history, once, and prints a folder with its programs (bin) and its chart.

The sources, the lock file and the features are the release's. The build has a temporary target directory, which starts
with a copy of the dependencies that this checkout has compiled for its tests, so build those first. The release's own
crates, and dependencies that differ from today's, are compiled without optimisation, which is enough for tiny models.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROFILE = "local"
CACHE = Path.home() / ".cache/millrace/released"
RELEASE = "ec9d1f3"
PROGRAMS = ("coordinator", "prefill-node", "decode-node", "millctl", "millproxy")
# A profile with less optimisation would make Cargo compile the copied dependencies again.
UNOPTIMISED_RUSTC = '#!/usr/bin/env bash\nexec "$@" -C opt-level=0 -C debug-assertions=off -C codegen-units=16\n'


def target_directory() -> Path:
    metadata = subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps"], cwd=ROOT)
    return Path(json.loads(metadata)["target_directory"])


def extract(repository: Path, commit: str, to: Path) -> None:
    archive = subprocess.run(["git", "-C", str(repository), "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        sys.exit(f"{repository} lacks release {commit}; in a shallow clone, run `git fetch --unshallow`")
    to.mkdir()
    subprocess.run(["tar", "-x", "-C", to], input=archive.stdout, check=True)


def can_start(folder: Path) -> bool:
    """Programs from an earlier build do not start once their LibTorch is gone."""
    return all(
        path.is_file() and subprocess.run([path, "--version"], capture_output=True, check=False).returncode == 0
        for path in (folder / "bin" / program for program in PROGRAMS)
    )


def copy_dependencies(lock_file: Path, compiled: Path, to: Path) -> None:
    """Copies what Cargo made of the lock file's registry packages. Each unit's files carry the same hash."""
    packages = set(re.findall(r'^name = "(.+)"\nversion = .+\nsource = ', lock_file.read_text(), re.MULTILINE))
    units = (unit.name.rpartition("-") for unit in compiled.glob(".fingerprint/*"))
    hashes = {unit_hash for package, _, unit_hash in units if package in packages}
    for kind in (".fingerprint", "build", "deps"):
        (to / kind).mkdir(parents=True)
        for path in compiled.glob(f"{kind}/*"):
            if path.stem.rpartition("-")[2] in hashes:
                # Both keep modification times, by which Cargo decides what is fresh.
                (shutil.copytree if path.is_dir() else shutil.copy2)(path, to / kind / path.name)


def with_todays_profiles(manifest: str) -> str:
    """Cargo reuses a compiled dependency only under the same profile. Profiles are the last tables of a manifest."""
    _, start, profiles = (ROOT / "Cargo.toml").read_text().partition("\n[profile.")
    return manifest.partition(start)[0] + start + profiles


def build(source: Path, target: Path) -> None:
    copy_dependencies(source / "Cargo.lock", target_directory() / PROFILE, target / PROFILE)
    manifest, wrapper = source / "Cargo.toml", source / "unoptimised-rustc"
    manifest.write_text(with_todays_profiles(manifest.read_text()))
    wrapper.write_text(UNOPTIMISED_RUSTC)
    wrapper.chmod(0o755)
    command = ["cargo", "build", "--locked", f"--profile={PROFILE}", "--workspace"]
    command += [f"--manifest-path={manifest}", *(f"--bin={name}" for name in PROGRAMS)]
    folders = {"CARGO_TARGET_DIR": str(target), "CARGO_BUILD_BUILD_DIR": str(target)}
    env = dict(os.environ, **folders, RUSTC_WRAPPER=str(wrapper), CARGO_INCREMENTAL="0")
    # In this checkout Cargo reads the location of LibTorch.
    if subprocess.call(command, cwd=ROOT, env=env, stdout=sys.stderr):
        sys.exit("the release does not build")


def install(repository: Path, commit: str, folder: Path) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"build-{commit}-", dir=folder.parent) as scratch:
        source, target, programs = (Path(scratch, name) for name in ("source", "target", "programs"))
        extract(repository, commit, source)
        build(source, target)
        (programs / "bin").mkdir(parents=True)
        (source / "deploy/helm/millrace").rename(programs / "chart")
        for name in PROGRAMS:
            (target / PROFILE / name).rename(programs / "bin" / name)
        if not can_start(programs):
            sys.exit(f"the programs of {commit} were built, but do not start")
        shutil.rmtree(folder, ignore_errors=True)
        programs.rename(folder)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone that has the release")
    args = parser.parse_args()
    folder = CACHE / RELEASE
    if not can_start(folder):
        install(args.repository, RELEASE, folder)
    print(folder)


if __name__ == "__main__":
    main()
