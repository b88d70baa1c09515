"""Starts Millrace's programs with the LibTorch of the `torch` package, which it does not import."""

from __future__ import annotations

import functools
import importlib.util
import os
import signal
import sys
from pathlib import Path


def _package_folder(name: str) -> Path | None:
    spec = importlib.util.find_spec(name)
    return Path(next(iter(spec.submodule_search_locations))) if spec and spec.submodule_search_locations else None


def _run(program: str) -> None:
    """Replaces this process, so that signals and the exit code are the program's. Its children inherit the paths."""
    environment, libraries = dict(os.environ), []
    if torch := _package_folder("torch"):
        libraries.append(str(torch / "lib"))
    elif program.endswith("-node"):
        sys.exit(f"{program}: the package torch is not installed for {sys.executable}; reinstall with dependencies")
    if cuda := _package_folder("millrace_llm_cuda"):
        libraries.append(str(cuda / "lib"))
        environment.setdefault("MILLRACE_VLLM_KERNELS", str(cuda / "vllm"))
    # An empty entry would mean the current directory.
    environment["LD_LIBRARY_PATH"] = ":".join(filter(None, [*libraries, environment.get("LD_LIBRARY_PATH")]))
    # Python ignores these, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    path = Path(__file__).with_name("bin") / program
    os.execve(path, [str(path), *sys.argv[1:]], environment)


coordinator = functools.partial(_run, "coordinator")
decode_node = functools.partial(_run, "decode-node")
millctl = functools.partial(_run, "millctl")
millload = functools.partial(_run, "millload")
millproxy = functools.partial(_run, "millproxy")
prefill_node = functools.partial(_run, "prefill-node")
