"""A one-layer model whose logits are all zero, so that `logit_bias` and `presence_penalty` can script its answer."""

from __future__ import annotations

import importlib.metadata
import json
import os
import random
import shutil
import struct
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from cluster import BIN, Cluster, local_cluster

SMOL = Path(os.environ.get("MILLRACE_CACHE") or Path.home() / ".cache/millrace") / "models/smollm2-135m-instruct"
NAME = "scripted"
WIDTH = 32
PIECE_MAX = 8
END_TOKEN = 2
LAST_SPECIAL_TOKEN = 16
MARKUP = [
    "\n</parameter>\n<parameter=",
    "<tool_call>\n<function=",
    "\n</parameter>\n</function>\n</tool_call>\n",
    "\n</think>\n\n",
]
# Like Qwen3.5's template, it has XML tool calls and reasoning, and refuses a later system message.
XML_TEMPLATE = Path(__file__).with_name("template.jinja")


def published_template(name: str) -> Path:
    """A model's own chat template, of which the `trl` package has a copy."""
    return Path(str(importlib.metadata.distribution("trl").locate_file(f"trl/chat_templates/{name}.jinja")))


def as_pieces(text: str) -> str:
    """In the letters of a byte-level vocabulary, where bytes that do not print follow U+00FF in their order."""
    moved = [*range(33), *range(127, 161), 173]
    return "".join(chr(256 + moved.index(byte) if byte in moved else byte) for byte in text.encode())


class Model:
    """Writes the model into `folder`. Without `template`, it has SmolLM2's. `markup` may repeat in a script."""

    def __init__(
        self, folder: Path, context: int, template: Path | None, markup: Sequence[str] = MARKUP, heads: int = 1
    ) -> None:
        if not SMOL.exists():
            raise FileNotFoundError(f"{SMOL} is missing; `make setup-test` fetches it")
        self.folder = folder
        folder.mkdir()
        tokenizer = json.loads((SMOL / "tokenizer.json").read_text())
        self.vocab: dict[str, int] = tokenizer["model"]["vocab"]
        add_spare_pieces(self.vocab, markup)
        config = json.loads((SMOL / "config.json").read_text())
        config.update(hidden_size=WIDTH, intermediate_size=WIDTH, num_attention_heads=heads, num_key_value_heads=1)
        config.update(num_hidden_layers=1, vocab_size=len(self.vocab), max_position_embeddings=context)
        config.update(tie_word_embeddings=False, torch_dtype="float32")
        (folder / "config.json").write_text(json.dumps(config))
        (folder / "tokenizer.json").write_text(json.dumps(tokenizer))
        (folder / "model.safetensors").write_bytes(weights(len(self.vocab), WIDTH // heads))
        for name in ("generation_config.json", "tokenizer_config.json"):
            shutil.copy(SMOL / name, folder)
        if template:
            shutil.copy(template, folder / "chat_template.jinja")

    def script(self, text: str) -> dict[str, Any]:
        """Request fields that make the model write `text` and its end token."""
        tokens = self.split(as_pieces(text), [])
        if tokens is None:
            raise ValueError(f"{text!r} cannot be written with each token once")
        tokens.append(END_TOKEN)
        bias = {token: 60 - 1.8 * at / len(tokens) for at, token in enumerate(tokens)}
        return {"temperature": 0, "presence_penalty": 2, "logit_bias": bias}

    def split(self, text: str, used: list[int]) -> list[int] | None:
        if not text:
            return used
        for length in range(min(PIECE_MAX, len(text)), 0, -1):
            token = self.vocab.get(text[:length], 0)
            if (
                token > LAST_SPECIAL_TOKEN
                and token not in used
                and (whole := self.split(text[length:], [*used, token]))
            ):
                return whole
        return None

    def serving(
        self, flags: Sequence[str] = (), env: Mapping[str, str] | None = None, gateways: int = 1
    ) -> AbstractContextManager[Cluster]:
        shape = f"--model-name {NAME} --coordinators {gateways} --prefill 0 --decode 1 --threads 1".split()
        return local_cluster(BIN, self.folder, [*shape, *flags], env)


def add_spare_pieces(vocab: dict[str, int], markup: Sequence[str]) -> None:
    """A script can use each token once, so text that repeats needs several spellings."""
    letters = [chr(code) for code in range(33, 127)] + ["Ġ", "Ċ"]
    spare = [first + second for first in letters for second in letters]
    for text in map(as_pieces, markup):
        spare += [text[at : at + length] for at in range(len(text)) for length in range(3, PIECE_MAX + 1)]
    for piece in spare:
        vocab.setdefault(piece, len(vocab))
    while len(vocab) % 64:
        vocab[f"ĉĉ{len(vocab)}"] = len(vocab)


def weights(size: int, kv_width: int = WIDTH) -> bytes:
    """A safetensors file whose LM head is zero."""
    source, layer = random.Random(1), "model.layers.0."

    def noise(count: int) -> bytes:
        return struct.pack(f"<{count}f", *[source.gauss(0, 0.05) for _ in range(count)])

    tensors = {"model.embed_tokens": ([size, WIDTH], noise(WIDTH * 64) * (size // 64))}
    tensors["lm_head"] = ([size, WIDTH], bytes(4 * size * WIDTH))
    for name in ("model.norm", layer + "input_layernorm", layer + "post_attention_layernorm"):
        tensors[name] = ([WIDTH], struct.pack("<f", 1) * WIDTH)
    for name in ("self_attn.q", "self_attn.k", "self_attn.v", "self_attn.o", "mlp.gate", "mlp.up", "mlp.down"):
        rows = kv_width if name.endswith((".k", ".v")) else WIDTH
        tensors[f"{layer}{name}_proj"] = ([rows, WIDTH], noise(rows * WIDTH))
    header, data = {}, b""
    for name, (shape, values) in tensors.items():
        header[name + ".weight"] = {
            "dtype": "F32",
            "shape": shape,
            "data_offsets": [len(data), len(data) + len(values)],
        }
        data += values
    head = json.dumps(header).encode()
    head += b" " * (-len(head) % 8)
    return struct.pack("<Q", len(head)) + head + data
