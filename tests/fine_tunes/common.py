"""The base of the tests in this folder."""

from __future__ import annotations

import json
import sys
import unittest
from pathlib import Path
from typing import Any, Callable

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import pressure
from cluster import CHECKOUT, DATA, Cluster, Process, copy_model, reserve_port, wait_for

__all__ = ["CHECKOUT", "DATA", "Process", "client", "pressure", "reserve_port", "wait_for"]

SMOLLM2 = Path.home() / ".cache/millrace/models/smollm2-135m-instruct"
PROMPT = list(range(5, 45))
NODE = "--threads=1 --kv-blocks=256"


class ClusterTest(unittest.TestCase):
    """Each test gets an empty cluster, a tiny model, and a fine-tune of it whose tokenizer was saved anew."""

    def setUp(self) -> None:
        self.cluster = Cluster()
        self.addCleanup(self.cluster.close)
        self.base = self.copy("base")
        self.tuned = self.copy("tuned")

        # Negates the last tensor, the final norm.
        weights = bytearray((self.tuned / "model.safetensors").read_bytes())
        for index in range(64):
            weights[-1 - 4 * index] ^= 0x80
        (self.tuned / "model.safetensors").write_bytes(weights)
        update_json(self.tuned / "tokenizer.json")

    def copy(self, name: str) -> Path:
        return copy_model(self.cluster.folder / name, 512, "tiny-llama-gqa-tied", "byte-tokenizer")

    def tokens(self, model: str = "model", url: str = "", count: int = 8) -> list[int]:
        return client.complete(url or self.cluster.url, PROMPT, count, model=model)["choices"][0]["token_ids"]


def serving(model: Path) -> str:
    return f"--model={model} --model-name=model --dtype=f32"


def update_json(path: Path, **fields: Any) -> None:
    """Writes the file anew, with another indentation."""
    path.write_text(json.dumps({**json.loads(path.read_text()), **fields}, indent=3))


def rename_tensors(file: Path, rename: Callable[[str], str]) -> None:
    data = file.read_bytes()
    end = 8 + int.from_bytes(data[:8], "little")
    tensors = {rename(name): place for name, place in json.loads(data[8:end]).items() if name != "__metadata__"}
    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    file.write_bytes(len(header).to_bytes(8, "little") + header + data[end:])
