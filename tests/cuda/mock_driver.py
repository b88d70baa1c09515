"""Real clusters whose nodes run the CUDA backend and its kernels on the CPU, through kernels/tests/cuda/driver.cpp."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import BIN, DATA, Cluster, Process
from null_device import CUDA

ROOT = Path(__file__).resolve().parents[2]
SLICES = 22
# A startup check on emulated kernels can take minutes of CPU time. The node's --startup-timeout ends one that hangs.
START_MAX_S = 30 * 60
LOGPROB_TOLERANCE = 2e-3
FLAGS = "-std=c++17 -O1 -U_FORTIFY_SOURCE -Wno-unknown-pragmas -shared -fPIC"


def program(name: str) -> str:
    return str(BIN / name)


def families() -> list[Path]:
    """The sample of tiny models that tests/data/tiny.rs describes, and every one with LARGE=1."""
    rows = [line.split() for line in (DATA / "tiny.txt").read_text().splitlines() if not line.startswith("#")]
    chosen = "all" if os.environ.get("LARGE") else os.environ.get("MILLRACE_SLICE", "0")
    representatives, others = [row[0] for row in rows if row[1:]], [row[0] for row in rows if not row[1:]]
    if chosen != "all":
        others = others[int(chosen) % SLICES :: SLICES]
    return [DATA / name for name in representatives + others]


def deep_model(name: str, layers: int, folder: str) -> Path:
    """Writes a tiny model whose three layers are repeated. One with tied embeddings tends to repeat a token."""
    model = Path(shutil.copytree(DATA / name, Path(folder, "deep")))
    stored = (model / "model.safetensors").read_bytes()
    start = 8 + int.from_bytes(stored[:8], "little")
    header, data = json.loads(stored[8:start]), stored[start:]
    for layer, key in itertools.product(range(3, layers), list(header)):
        if f".layers.{layer % 3}." in key:
            values = data[slice(*header[key]["data_offsets"])]
            place = {"data_offsets": [len(data), len(data) + len(values)]}
            header[re.sub(r"\d+", str(layer), key, count=1)] = header[key] | place
            data += values
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (model / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data)
    config = json.loads((model / "config.json").read_text()) | {"num_hidden_layers": layers}
    if "layer_types" in config:
        config["layer_types"] = [config["layer_types"][layer % 3] for layer in range(layers)]
    (model / "config.json").write_text(json.dumps(config))
    return model


@functools.cache
def driver() -> tempfile.TemporaryDirectory[str]:
    """A folder with the mock as NVIDIA's driver and as NVRTC. Compiled kernels are kept beside the programs."""
    folder, sources, kernels = (
        tempfile.TemporaryDirectory(),
        ROOT / "kernels/tests/cuda",
        Path(program("mock-kernels")),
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


def vllm_kernels() -> contextlib.AbstractContextManager[Any]:
    """Nodes that start within this have the stand-in for vLLM's kernels. It is kept beside the programs."""
    folder = program("mock-vllm")
    subprocess.run([ROOT / "kernels/tests/cuda/build-vllm", CUDA / "../include", folder], check=True)
    return mock.patch.dict(os.environ, MILLRACE_VLLM_KERNELS=folder)


def check_fixture(answer: list[int], after_another_history: list[int]) -> None:
    """Equal ids prove something only of a model that says several tokens, and others after another history."""
    assert len(set(answer)) > len(answer) // 3, f"the model repeats itself: {answer}"
    assert answer != after_another_history, f"the model's answer does not depend on its history: {answer}"


def environment(fault: str | None = None) -> dict[str, str]:
    """Puts a node on the mock driver. With a `fault`, kernels of that name do nothing."""
    env = os.environ | {"LD_LIBRARY_PATH": driver().name, "MILLRACE_MOCK_DRIVER": "true"}
    return env | ({"MOCK_DRIVER_FAULT": fault} if fault else {})


def goldens(model: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in (model / "golden.jsonl").read_text().splitlines()]


class MockCluster(Cluster):
    """One coordinator, and the nodes that a test starts. All get the `common` flags."""

    common: list[str]

    def start(self, role: str, flags: str, fault: str | None = None) -> Process:
        """Starts the one node of a role."""
        env = environment(fault) | ({"LD_PRELOAD": str(flash())} if "--dtype=bf16" in self.common else {})
        return self.start_node(f"{role}-1", [*self.common, "--threads=1", *flags.split()], env)

    def wait_until_ready(self, further_ranks: int = 0) -> None:
        for node in self.named("prefill", "decode"):
            node.ready(START_MAX_S)
        super().wait_until_ready(further_ranks)

    def check(self, rows: list[dict[str, Any]], more_tokens: int = 0, salt: str = "golden") -> int:
        """Asks for these golden rows at once, and checks their tokens. Returns the cached tokens.

        If most answers repeat one token, it also checks their log probabilities.
        """
        tokens = len(rows[0]["output_ids"])
        repeats = 2 * sum(len(set(row["output_ids"])) == 1 for row in rows) > len(rows) > 1
        options: dict[str, Any] = {"cache_salt": salt} | ({"logprobs": 0} if repeats else {})
        answer = client.complete(self.url, [row["prompt_ids"] for row in rows], tokens + more_tokens, **options)
        got = [choice["token_ids"][:tokens] for choice in answer["choices"]]
        assert got == [row["output_ids"] for row in rows], f"{self.common[0]} gave {got}"
        for choice, row in zip(answer["choices"], rows if repeats else []):
            errors = [abs(own - best[0][1]) for own, best in zip(choice["logprobs"]["token_logprobs"], row["top5"])]
            assert max(errors) < LOGPROB_TOLERANCE, f"{self.common[0]} gave log probabilities that differ by {errors}"
        return int(answer["usage"]["prompt_tokens_details"]["cached_tokens"])


@contextlib.contextmanager
def cluster(model: Path, route: str = "auto", dtype: str = "f32", flags: str = "") -> Iterator[MockCluster]:
    """`flags` are for the coordinator and the nodes."""
    with MockCluster() as running:
        running.common = [f"--model={model}", "--model-name=model", f"--dtype={dtype}", *flags.split()]
        running.start_coordinators(1, [*running.common, f"--route={route}"])
        yield running
