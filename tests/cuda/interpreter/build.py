"""Builds the interpreter, and the L4 that computes with it. Both are kept in the cache until their sources change."""

from __future__ import annotations

import functools
import hashlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
sys.path += [str(HERE.parent), str(ROOT / "deploy")]

import null_device  # noqa: E402

CACHE = Path.home() / ".cache/millrace/interpreter"
INTERPRETER = ["accesses", "arithmetic", "collectives", "decode", "memory", "parser", "scheduler"]
DRIVER = ["cublas", "driver", "machine_code"]
# Each instruction is a loop over 32 lanes, which must be vectorised and must round as it is written.
FLAGS = ["-std=c++20", "-O2", "-fPIC", "-march=native", "-fvect-cost-model=dynamic", "-fopenmp-simd", "-Wno-psabi"]
FLAGS += ["-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math", "-fno-strict-aliasing"]
FLAGS += ["-fno-semantic-interposition", "-fvisibility-inlines-hidden"]


def digest(files: Iterable[Path], *more: str) -> str:
    content = b"".join(path.read_bytes() for path in sorted(files))
    return hashlib.sha256(content + " ".join(more).encode()).hexdigest()[:16]


def cache_folder(name: str) -> Path:
    (CACHE / name).mkdir(parents=True, exist_ok=True)
    return CACHE / name


def compile_in(folder: Path, *words: object) -> None:
    compiler = shlex.split(os.environ.get("CXX") or "c++")
    subprocess.run([*compiler, *map(str, words)], cwd=folder, check=True)


@functools.cache
def libraries() -> Path:
    """A folder with libinterpreter.so, and with the L4 under the names of NVIDIA's driver."""
    processor = re.findall(r"^flags.*", Path("/proc/cpuinfo").read_text(), re.MULTILINE)[:1]
    sources = [*(HERE / "src").iterdir(), null_device.SOURCE, ROOT / "kernels/tests/cuda/registered.h"]
    built = CACHE / f"libraries-{digest(sources, *FLAGS, *processor)}"
    if built.exists():
        return built

    with tempfile.TemporaryDirectory(dir=cache_folder("")) as scratch:
        folder = Path(scratch, "libraries")
        folder.mkdir()
        with ThreadPoolExecutor(os.cpu_count()) as pool:
            list(
                pool.map(lambda name: compile_in(folder, *FLAGS, "-c", HERE / f"src/{name}.cpp"), INTERPRETER + DRIVER)
            )
        objects = [f"{name}.o" for name in INTERPRETER]
        compile_in(folder, "-shared", *objects, "-o", "libinterpreter.so")

        # The calls that the L4 does not define itself are found in the null device.
        null_device.compile_to(folder / "libnull.so")
        objects += [*(f"{name}.o" for name in DRIVER), "-Wl,--no-as-needed", "libnull.so"]
        compile_in(folder, "-shared", "-Wl,-soname,libcuda.so.1", *objects, "-o", "libcuda.so.1")
        (folder / "libcuda.so").symlink_to("libcuda.so.1")
        folder.rename(built)
    return built


def environment(log: Path) -> dict[str, str]:
    """Puts a process on the L4 that computes. `log` gets its launches and faults."""
    return {
        "LD_PRELOAD": str(libraries() / "libcuda.so.1"),
        "LD_LIBRARY_PATH": str(libraries()),
        "NULL_DEVICE": "L4",
        "MILLRACE_LIBTORCH_CUDA": str(null_device.CUDA),
        "INTERPRETER_LOG": str(log),
        "INTERPRETER_LIFTER": shlex.join(
            ["env", "-u", "LD_PRELOAD", f"PYTHONPATH={HERE}", sys.executable, "-Bm", "lifter"]
        ),
        "INTERPRETER_CUBINS": str(cache_folder("cubins")),
        "INTERPRETER_LIFTED": str(cache_folder(f"lifted-{digest((HERE / 'lifter').glob('*.py'))}")),
    }
