"""Type-checks the tests, examples and programs of released commits, unchanged, against today's crates.

Each release becomes one package outside the workspace, whose targets are its old source files. The package takes the
workspace's dependencies, lock file and profile, so Cargo reuses the dependencies that `make check` has checked.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]


def metadata(workspace: Path) -> Any:
    command = [
        "cargo",
        "metadata",
        "--format-version",
        "1",
        "--no-deps",
        "--manifest-path",
        str(workspace / "Cargo.toml"),
    ]
    return json.loads(subprocess.check_output(command, cwd=ROOT))


def extract(repository: Path, commit: str, to: Path) -> None:
    archive = subprocess.run(["git", "-C", str(repository), "archive", commit], capture_output=True, check=False)
    if archive.returncode != 0:
        sys.exit(f"{repository} lacks release {commit}; in a shallow clone, run `git fetch --unshallow`")
    to.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", str(to)], input=archive.stdout, check=True)


def releases() -> list[str]:
    return sorted(folder.name for folder in (ROOT / "tests/data/released").iterdir())


def with_todays_profiles(manifest: str) -> str:
    """Cargo reuses a compiled dependency only under the same profile. Profiles are the last tables of a manifest."""
    _, start, profiles = (ROOT / "Cargo.toml").read_text().partition("\n[profile.")
    return manifest.partition(start)[0] + start + profiles


def dependencies(today: Any) -> list[str]:
    """Today's library crates, and every external dependency with all the features that any member turns on."""
    lines = []
    external: dict[str, tuple[str, set[str]]] = {}
    for package in today["packages"]:
        if any("lib" in target["kind"] for target in package["targets"]):
            lines.append(f"{package['name']} = {{ path = {json.dumps(str(Path(package['manifest_path']).parent))} }}")
        for used in (used for used in package["dependencies"] if "path" not in used):
            features = external.setdefault(used["name"], (used["req"], set()))[1]
            features.update(used["features"], ["default"] if used["uses_default_features"] else [])
    for name, (version, features) in sorted(external.items()):
        default, others = json.dumps("default" in features), json.dumps(sorted(features - {"default"}))
        lines.append(f'{name} = {{ version = "{version}", default-features = {default}, features = {others} }}')
    return lines


def targets(release: Any) -> list[str]:
    """Every target that uses the product's crates from outside."""
    tables = []
    for package in release["packages"]:
        is_test_package = Path(release["workspace_root"], "tests") in Path(package["manifest_path"]).parents
        for target in package["targets"]:
            kind = target["kind"][0]
            if kind in ("test", "example", "bin") or (kind == "lib" and is_test_package):
                name = f"{package['name']}-{kind}-{target['name']}"
                tables.append(f'[[test]]\nname = "{name}"\npath = {json.dumps(target["src_path"])}')
    return tables


def check(repository: Path, commit: str, today: Any) -> bool:
    package = Path(today["target_directory"]) / "released" / commit
    shutil.rmtree(package, ignore_errors=True)
    extract(repository, commit, package / "source")
    release = metadata(package / "source")
    tables = targets(release)
    head = f'[workspace]\n[package]\nname = "release-{commit}"\nedition = "2024"\n[lints.rust]\nwarnings = "allow"'
    manifest = "\n".join([head, "[dependencies]", *dependencies(today), *tables])
    (package / "Cargo.toml").write_text(with_todays_profiles(manifest))
    shutil.copy(ROOT / "Cargo.lock", package)
    env = dict(os.environ, CARGO_TARGET_DIR=today["target_directory"])
    for target in (target for old in release["packages"] for target in old["targets"] if "bin" in target["kind"]):
        env[f"CARGO_BIN_EXE_{target['name']}"] = target["name"]
    command = ["cargo", "check", "--offline", "--release", "--tests", "--keep-going", "--manifest-path"]
    compiles = subprocess.run([*command, str(package / "Cargo.toml")], cwd=ROOT, env=env, check=False).returncode == 0
    print(f"{commit}: {len(tables)} targets {'compile' if compiles else 'DO NOT all compile'}")
    return compiles


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--repository", type=Path, default=ROOT, help="a clone that has the releases")
    args = parser.parse_args()
    today = metadata(ROOT)
    results = [check(args.repository, commit, today) for commit in releases()]
    sys.exit(0 if all(results) else 1)


if __name__ == "__main__":
    main()
