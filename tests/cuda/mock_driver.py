"""Real clusters whose nodes run the CUDA backend and its kernels on the CPU, through kernels/tests/cuda/driver.cpp."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import random
import shlex
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from null_device import CUDA

ROOT = Path(__file__).resolve().parents[2]
DATA = ROOT / "tests/data"
WAIT_S = 300
SLICES = 8
FLAGS = "-std=c++17 -O1 -U_FORTIFY_SOURCE -Wno-unknown-pragmas -shared -fPIC"


def program(name: str) -> str:
    return f"{os.environ['MILLRACE_BIN']}/{name}"


def families() -> list[Path]:
    """The sample of tiny models that tests/data/tiny.rs describes, and every one with LARGE=1."""
    rows = [line.split() for line in (DATA / "tiny.txt").read_text().splitlines() if not line.startswith("#")]
    chosen = "all" if os.environ.get("LARGE") else os.environ.get("MILLRACE_SLICE", "0")
    representatives, others = [row[0] for row in rows if row[1:]], [row[0] for row in rows if not row[1:]]
    if chosen != "all":
        others = others[int(chosen) % SLICES :: SLICES]
    return [DATA / name for name in representatives + others]


@functools.cache
def driver() -> tempfile.TemporaryDirectory[str]:
    """A folder with the mock as NVIDIA's driver and as NVRTC. Compiled kernels are kept beside the programs."""
    folder, sources, kernels = (
        tempfile.TemporaryDirectory(),
        ROOT / "kernels/tests/cuda",
        Path(program("deps/mock-kernels")),
    )
    kernels.mkdir(parents=True, exist_ok=True)
    strings = [f'-DBESIDE="{sources}"', f'-DFOLDER="{kernels}"', f'-DFLAGS="{FLAGS}"']
    library = Path(folder.name, "libcuda.so.1")
    compiler = shlex.split(os.environ.get("CXX") or "c++")
    subprocess.run([*compiler, *FLAGS.split(), *strings, sources / "driver.cpp", "-o", library], check=True)
    for name in ("libcuda.so", "libnvrtc.so.13"):
        library.with_name(name).symlink_to(library.name)
    return folder


@functools.cache
def flash() -> Path:
    """Preloaded, this gives CPU tensors in bf16 a flash operator."""
    library, source = Path(driver().name, "libflash.so"), ROOT / "kernels/tests/cuda/flash.cpp"
    flags = [*FLAGS.split(), f'-DCALLS="{os.devnull}"', f"-isystem{CUDA / '../include'}", "-Wl,-z,lazy"]
    subprocess.run([*shlex.split(os.environ.get("CXX") or "c++"), *flags, source, "-o", library], check=True)
    return library


def environment(fault: str | None = None) -> dict[str, str]:
    """Puts a node on the mock driver. With a `fault`, kernels of that name do nothing."""
    env = os.environ | {"LD_LIBRARY_PATH": driver().name, "MILLRACE_MOCK_DRIVER": "true"}
    return env | ({"MOCK_DRIVER_FAULT": fault} if fault else {})


def goldens(model: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (model / "golden.jsonl").read_text().splitlines()]


class Cluster:
    """One coordinator and the nodes that a test starts, on a loopback address of their own."""

    def __init__(self, model: Path, folder: Path, stack: contextlib.ExitStack, dtype: str) -> None:
        self.model, self.folder, self.stack, self.dtype = model, folder, stack, dtype
        self.ip = "127." + ".".join(str(random.randrange(1, 255)) for _ in range(3))
        self.address = f"{self.ip}:19400"
        self.health: dict[str, str] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.millctl("certs init --dir ca --cluster test", json_output=False)
        self.millctl("certs issue --dir ca --role admin --name admin", json_output=False)
        self.millctl(
            f"context add test --certs {folder}/ca/admin --coordinators coordinator-1={self.address}", json_output=False
        )

    def millctl(self, words: str, json_output: bool = True) -> Any:
        command = [program("millctl"), *words.split(), *(["-o", "json"] if json_output else [])]
        env = os.environ | {"XDG_CONFIG_HOME": str(self.folder), "MILLCTL_CONTEXT": "test"}
        done = subprocess.run(command, cwd=self.folder, env=env, capture_output=True, text=True, check=False)
        assert done.returncode in (0, 3), done.stderr
        return json.loads(done.stdout) if json_output else None

    def start(self, role: str, flags: str, fault: str | None = None) -> None:
        """Starts the one process of a role."""
        self.millctl(f"certs issue --dir ca --role {role} --name {role}-1", json_output=False)
        self.health[role] = f"{self.ip}:{19401 + len(self.health)}"
        name, own = f"{role}-node", f"--threads 1 --coordinators 1={self.address}"
        if role == "coordinator":
            name, own = role, f"--id 1 --dir log --peers 1={self.address} --listen {self.address} --http {self.address}"
        common = f"--cluster test --name {role}-1 --certs ca/{role}-1 --model-name model --dtype {self.dtype}"
        common += f" --health {self.health[role]}"
        command = [program(name), f"--model={self.model}", *f"{common} {own} {flags}".split()]
        log = self.stack.enter_context((self.folder / f"{role}.log").open("wb"))
        env = environment(fault) | ({"LD_PRELOAD": str(flash())} if self.dtype == "bf16" else {})
        process = subprocess.Popen(command, cwd=self.folder, env=env, stdout=log, stderr=log)
        self.processes[role] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def log(self, role: str) -> str:
        return (self.folder / f"{role}.log").read_text()

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + WAIT_S
        while True:
            with contextlib.suppress(OSError):
                if condition():
                    return
            for role, process in self.processes.items():
                assert process.poll() is None, f"the {role} process ended:\n{self.log(role)}"
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.05)

    def wait_until_ready(self, further_ranks: int = 0) -> None:
        """Each further data-parallel rank is a node too."""
        self.wait("readiness", lambda: all(self.get(role, "readyz") for role in self.health))
        nodes = len(self.health) - 1 + further_ranks
        self.wait("usable nodes", lambda: self.metric("coordinator", "millrace_node_usable") == nodes)

    def get(self, role: str, path: str) -> str:
        with urllib.request.urlopen(f"http://{self.health[role]}/{path}", timeout=WAIT_S) as response:
            return str(response.read().decode())

    def metric(self, role: str, name: str) -> float:
        samples = [line.replace("{", " ").split() for line in self.get(role, "metrics").splitlines()]
        return sum(float(sample[-1]) for sample in samples if sample[:1] == [name])

    def check(self, rows: list[dict[str, Any]], more_tokens: int = 0, salt: str = "golden") -> int:
        """Asks for these golden rows at once, and checks their tokens. Returns the cached tokens."""
        tokens = len(rows[0]["output_ids"])
        body = {"model": "model", "prompt": [row["prompt_ids"] for row in rows], "max_tokens": tokens + more_tokens}
        body |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True, "cache_salt": salt}
        try:
            with urllib.request.urlopen(
                f"http://{self.address}/v1/completions", json.dumps(body).encode(), WAIT_S
            ) as reply:
                answer = json.load(reply)
        except urllib.error.HTTPError as error:
            raise AssertionError(error.read().decode()) from error
        got = [choice["token_ids"][:tokens] for choice in sorted(answer["choices"], key=lambda choice: choice["index"])]
        assert got == [row["output_ids"] for row in rows], f"{self.model.name} gave {got}"
        return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


@contextlib.contextmanager
def cluster(model: Path, route: str = "auto", dtype: str = "f32") -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running = Cluster(model, Path(folder), stack, dtype)
        running.start("coordinator", f"--route {route}")
        yield running
