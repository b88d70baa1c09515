"""Builds the newest release from the git history, once, and prints a folder with its programs, LibTorch and chart.

The sources, the lock file and the version of LibTorch are the release's. All is compiled in a temporary directory and
without optimisation, which is enough for tiny models.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROFILE = "local"
CACHE = Path.home() / ".cache/millrace/released"
RELEASE = "ec9d1f3"
RELEASE_LIBTORCH = "libtorch-2.11.0-cpu"
PROGRAMS = ("coordinator", "prefill-node", "decode-node", "millctl", "millproxy")
# The release's profile optimises many crates by name, which only the compiler's last flags override.
UNOPTIMISED_RUSTC = '#!/usr/bin/env bash\nexec "$@" -C opt-level=0 -C debug-assertions=off -C codegen-units=16\n'


def extract(repository: Path, commit: str, to: Path) -> None:
    archive = subprocess.run(["git", "-C", str(repository), "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        sys.exit(f"{repository} lacks release {commit}; in a shallow clone, run `git fetch --unshallow`")
    to.mkdir()
    subprocess.run(["tar", "-x", "-C", to], input=archive.stdout, check=True)


def can_start(folder: Path) -> bool:
    """Programs from an earlier build do not start once their LibTorch is gone."""
    return (folder / "lib").is_dir() and all(
        path.is_file() and subprocess.run([path, "--version"], capture_output=True, check=False).returncode == 0
        for path in (folder / "bin" / program for program in PROGRAMS)
    )


def build(source: Path, target: Path) -> None:
    # The caller's LIBTORCH is today's version, so the release fetches its own.
    env = {name: value for name, value in os.environ.items() if not name.startswith("LIBTORCH")}
    if subprocess.call([sys.executable, "-B", "deploy/fetch.py", "--models"], cwd=source, env=env, stdout=sys.stderr):
        sys.exit("the release cannot fetch its LibTorch")

    wrapper = source / "unoptimised-rustc"
    wrapper.write_text(UNOPTIMISED_RUSTC)
    wrapper.chmod(0o755)
    command = ["cargo", "build", "--locked", f"--profile={PROFILE}", "--workspace"]
    command += [f"--bin={name}" for name in PROGRAMS]
    env.update(CARGO_TARGET_DIR=str(target), CARGO_BUILD_BUILD_DIR=str(target), RUSTC_WRAPPER=str(wrapper))
    if subprocess.call(command, cwd=source, env=env, stdout=sys.stderr):
        sys.exit("the release does not build")


def install(repository: Path, commit: str, folder: Path) -> None:
    folder.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f"build-{commit}-", dir=folder.parent) as scratch:
        source, target, programs = (Path(scratch, name) for name in ("source", "target", "programs"))
        extract(repository, commit, source)
        build(source, target)
        (programs / "bin").mkdir(parents=True)
        (programs / "lib").symlink_to(CACHE.parent / RELEASE_LIBTORCH / "lib")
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
