"""Real clusters on the device of null_device.cpp, and models of real shapes whose weights take no disk space."""

from __future__ import annotations

import contextlib
import functools
import json
import math
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import Cluster

CUDA = Path(os.environ.get("MILLRACE_LIBTORCH_CUDA") or Path.home() / ".cache/millrace/libtorch-2.16.0-cuda/torch/lib")
SOURCE = Path(__file__).with_suffix(".cpp")
MEMORY_BYTES = {"H100": 81_090 << 20, "L4": 22_563 << 20}
LLAMA_8B = {
    "model_type": "llama",
    "vocab_size": 128256,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 131072,
    "rms_norm_eps": 1e-5,
    "rope_theta": 500000.0,
    "tie_word_embeddings": False,
    "eos_token_id": 128009,
}


def compile_to(library: Path) -> None:
    flags = ["-std=c++17", "-O1", "-shared", "-fPIC", f"-Wl,-soname,{library.name}"]
    flags.append(f"-isystem{CUDA / '../../nvidia/cu13/include'}")
    subprocess.run([*shlex.split(os.environ.get("CXX") or "c++"), *flags, SOURCE, "-o", library], check=True)


@functools.cache
def driver() -> tempfile.TemporaryDirectory[str]:
    """A folder with the null device under the names of NVIDIA's driver."""
    folder = tempfile.TemporaryDirectory()
    library = Path(folder.name, "libcuda.so.1")
    compile_to(library)
    library.with_name("libcuda.so").symlink_to(library.name)
    return folder


def environment(card: str, traces: Path) -> dict[str, str]:
    """Puts a process on null devices that pose as `card`. They have no numbers to compare at startup."""
    env = {"LD_PRELOAD": f"{driver().name}/libcuda.so.1", "LD_LIBRARY_PATH": driver().name}
    env |= {"MILLRACE_LAZY_HOST_POOL": "true"}
    env |= {"NULL_DEVICE": card, "NULL_DEVICE_TRACE": str(traces), "MILLRACE_LIBTORCH_CUDA": str(CUDA)}
    return env | {"MILLRACE_SKIP_FAST_PATH_CHECK": "true"}


class NullCluster(Cluster):
    def complete(self, prompt: list[int], tokens: int, **options: object) -> Any:
        """The usage of one completion."""
        return client.complete(self.url, prompt, tokens, **options)["usage"]

    def gpu_check(self) -> Any:
        """What `millctl doctor` says about the GPUs."""
        [check] = [check for check in self.query("doctor")["checks"] if check["name"] == "gpu"]
        return check

    def gpu_warning(self) -> str:
        """Waits until that is a warning."""
        return str(self.wait("a warning", lambda: (check := self.gpu_check())["verdict"] == "warn" and check)["detail"])

    def calls(self) -> dict[int, list[list[str]]]:
        """The words of each traced call, by the device that its process allocates on."""
        processes = [[line.split() for line in path.read_text().splitlines()] for path in self.folder.glob("[0-9]*")]
        # The first is an allocation. Memory may be freed while another device is current.
        firsts = [(next((call for call in calls if call[0] == "used"), None), calls) for calls in processes]
        return {int(first[3]): calls for first, calls in firsts if first}


@contextlib.contextmanager
def cluster(card: str, model: Path, flags: str) -> Iterator[NullCluster]:
    """`millctl local up` with these flags, on null devices that pose as `card`."""
    with NullCluster() as running:
        running.up(model, f"--model-name=model --coordinators=1 {flags}", environment(card, running.folder))
        yield running


def sparse_llama(folder: Path, config: dict[str, Any]) -> int:
    """Writes a Llama of this configuration with bf16 zeros in a sparse file. Returns the bytes of its weights."""
    hidden, width, vocabulary = config["hidden_size"], config["intermediate_size"], config["vocab_size"]
    kv = hidden // config["num_attention_heads"] * config["num_key_value_heads"]
    layer = {"input_layernorm": [hidden], "post_attention_layernorm": [hidden], "mlp.down_proj": [hidden, width]}
    layer |= {f"mlp.{part}_proj": [width, hidden] for part in ("gate", "up")}
    layer |= {f"self_attn.{part}_proj": [kv if part in "kv" else hidden, hidden] for part in "qkvo"}
    shapes = {"model.embed_tokens": [vocabulary, hidden], "lm_head": [vocabulary, hidden], "model.norm": [hidden]}
    shapes |= {
        f"model.layers.{at}.{name}": shape for at in range(config["num_hidden_layers"]) for name, shape in layer.items()
    }
    header, size = {}, 0
    for name, shape in shapes.items():
        start, size = size, size + 2 * math.prod(shape)
        header[f"{name}.weight"] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, size]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + size)
    (folder / "config.json").write_text(json.dumps(config))
    return size
