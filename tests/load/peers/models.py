"""Writes the models that `engines.py` needs beside published ones. A folder that exists already stays.

`attention` has one random layer with the heads of Qwen3-30B-A3B: 32 on 4 KV heads, of 128. Its other weights are small.
`excerpt` has the first layers of a model with one safetensors file, for machines on which the whole takes hours.
Both take the tokenizer of MODEL.
"""

from __future__ import annotations

import argparse
import json
import math
import random
import re
import shutil
from pathlib import Path
from typing import Any, NamedTuple

from install import making

HIDDEN, HEADS, KV_HEADS, HEAD_DIM = 256, 32, 4, 128
BF16_ONE = b"\x80\x3f"
# Makes a random byte the upper one of a bf16 between 1/32 and 1/8, of either sign. Attention scores are then about 1.
UPPER_BYTES = bytes(0x3D | byte & 0x80 for byte in range(256))


class Tensor(NamedTuple):
    dtype: str
    shape: list[int]
    data: bytes


def random_tensor(shape: list[int], draw: random.Random) -> Tensor:
    if len(shape) == 1:
        return Tensor("BF16", shape, BF16_ONE * shape[0])
    data = bytearray(draw.randbytes(2 * math.prod(shape)))
    data[1::2] = data[1::2].translate(UPPER_BYTES)
    return Tensor("BF16", shape, bytes(data))


def attention(config: dict[str, Any]) -> dict[str, Tensor]:
    config.update(architectures=["LlamaForCausalLM"], model_type="llama", tie_word_embeddings=True, num_hidden_layers=1)
    config.update(hidden_size=HIDDEN, intermediate_size=HIDDEN, max_position_embeddings=32768)
    config.update(num_attention_heads=HEADS, num_key_value_heads=KV_HEADS, head_dim=HEAD_DIM)

    layer = {"input_layernorm": [HIDDEN], "post_attention_layernorm": [HIDDEN]}
    layer |= {f"mlp.{part}_proj": [HIDDEN, HIDDEN] for part in ("gate", "up", "down")}
    layer |= {f"self_attn.{part}_proj": [KV_HEADS * HEAD_DIM, HIDDEN] for part in "kv"}
    layer |= {"self_attn.q_proj": [HEADS * HEAD_DIM, HIDDEN], "self_attn.o_proj": [HIDDEN, HEADS * HEAD_DIM]}
    shapes = {"embed_tokens": [config["vocab_size"], HIDDEN], "norm": [HIDDEN]}
    shapes |= {f"layers.0.{name}": shape for name, shape in layer.items()}
    draw = random.Random(0)
    return {f"model.{name}.weight": random_tensor(shape, draw) for name, shape in shapes.items()}


def excerpt(config: dict[str, Any], weights: Path, layers: int) -> dict[str, Tensor]:
    config.update(num_hidden_layers=layers)
    tensors = {}
    with weights.open("rb") as file:
        header_bytes = int.from_bytes(file.read(8), "little")
        for name, entry in json.loads(file.read(header_bytes)).items():
            layer = re.search(r"\.layers\.(\d+)\.", name)
            if name == "__metadata__" or (layer and int(layer[1]) >= layers):
                continue
            start, end = entry["data_offsets"]
            file.seek(8 + header_bytes + start)
            tensors[name] = Tensor(entry["dtype"], entry["shape"], file.read(end - start))
    return tensors


def write_safetensors(path: Path, tensors: dict[str, Tensor]) -> None:
    header: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    start = 0
    for name, (dtype, shape, data) in tensors.items():
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, start + len(data)]}
        start += len(data)
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.writelines([len(text).to_bytes(8, "little"), text, *(tensor.data for tensor in tensors.values())])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kind", choices=["attention", "excerpt"])
    parser.add_argument("model", type=Path, metavar="MODEL")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--layers", type=int, default=4, help="of an excerpt")
    args = parser.parse_args()
    if args.folder.exists():
        return

    config = json.loads((args.model / "config.json").read_text())
    if args.kind == "attention":
        tensors = attention(config)
    else:
        tensors = excerpt(config, args.model / "model.safetensors", args.layers)
    with making(args.folder) as folder:
        folder.mkdir()
        for path in args.model.glob("*.json"):
            shutil.copy(path, folder)
        (folder / "config.json").write_text(json.dumps(config))
        write_safetensors(folder / "model.safetensors", tensors)


if __name__ == "__main__":
    main()
