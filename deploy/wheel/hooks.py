"""Hatchling's hooks for both wheels: the programs (pyproject.toml) and their `cuda` extra (cuda/pyproject.toml).

The programs are compiled first, unless MILLRACE_BIN names a folder that has them.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from hatchling.metadata.plugin.interface import MetadataHookInterface

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

import dist
import fetch

CUDA_PROJECT = "millrace-llm-cuda"
# The oldest manylinux policy whose libstdc++ has each version GLIBCXX_3.4.N; torch itself needs the first.
MANYLINUX_OF_GLIBCXX = {24: 28, 28: 31, 29: 34, 30: 35, 33: 39}


class Versions(MetadataHookInterface):
    def update(self, metadata: dict[str, Any]) -> None:
        [version] = re.findall(r'^version = "(.+)"$', (dist.CHECKOUT / "Cargo.toml").read_text(), re.MULTILINE)
        # PyPI takes no version with a local part, so a stranger's package of the same name cannot satisfy the extra.
        cuda_version = f"{version}+cu132"
        if metadata["name"] == CUDA_PROJECT:
            metadata["version"] = cuda_version
        else:
            metadata["version"] = version
            metadata["optional-dependencies"] = {"cuda": [f"{CUDA_PROJECT}=={cuda_version}"]}


class Contents(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if version == "editable":
            raise dist.DistError("Millrace has no editable install: use `cargo build --release`")
        self.scratch = tempfile.TemporaryDirectory()
        package = Path(self.scratch.name) / self.metadata.name.replace("-", "_")
        if self.metadata.name == CUDA_PROJECT:
            fill_cuda(package)
        else:
            dist.fill_wheel(programs(), package)
        build_data["force_include"][str(package)] = package.name
        build_data.update(pure_python=False, tag=f"py3-none-{manylinux_tag(package)}")

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self.scratch.cleanup()


def programs() -> Path:
    if built := os.environ.get("MILLRACE_BIN"):
        return Path(built)
    if not shutil.which("make"):
        raise dist.DistError("building from source needs make, Rust and a C++ compiler, and make is missing")
    if subprocess.run(["make", "programs", "BIN="], cwd=dist.CHECKOUT, check=False).returncode != 0:
        raise dist.DistError("the programs did not build; the cause is above")
    described = subprocess.check_output(["cargo", "metadata", "--format-version=1", "--no-deps"], cwd=dist.CHECKOUT)
    return Path(json.loads(described)["target_directory"]) / "release"


def fill_cuda(package: Path) -> None:
    nccl = fetch.CACHE / fetch.LIBTORCH_CUDA.path / fetch.NCCL_LIBRARY
    kernels = fetch.CACHE / fetch.VLLM_KERNELS.path
    if missing := [str(path) for path in (nccl, kernels) if not path.exists()]:
        raise dist.DistError(f"{' and '.join(missing)} not found: run `make setup-cuda` with a C++ compiler installed")
    shutil.copytree(kernels, package / "vllm")
    (package / "lib").mkdir()
    shutil.copy(nccl, package / "lib")
    (package / "__init__.py").write_text('"""GPU libraries that the programs of millrace-llm load."""\n')


def manylinux_tag(package: Path) -> str:
    """The oldest policy whose glibc and libstdc++ have every symbol version that the package's binaries need."""
    binaries = [path for path in package.rglob("*") if path.is_file() and dist.is_elf(path)]
    needs = subprocess.check_output(["objdump", "--private-headers", *binaries], text=True)
    glibc = max(map(int, re.findall(r"\bGLIBC_2\.(\d+)", needs)))
    glibcxx = max(map(int, re.findall(r"\bGLIBCXX_3\.4\.(\d+)", needs)), default=0)
    policies = [policy for newest, policy in MANYLINUX_OF_GLIBCXX.items() if newest >= glibcxx]
    if not policies:
        raise dist.DistError(f"no manylinux policy is known for GLIBCXX_3.4.{glibcxx}: build with an older compiler")
    return f"manylinux_2_{max(glibc, policies[0])}_{platform.machine()}"
