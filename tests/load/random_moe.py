"""Writes a Qwen3-MoE model of 1.0 B random bf16 parameters (2 GB), of which 0.22 B are read for each token.

usage: random_moe.py DIRECTORY

It is the input of `data_parallel.py`.
"""

from __future__ import annotations

import json
import math
import pathlib
import random
import sys
from collections.abc import Iterator

LAYERS, HIDDEN, VOCAB = 12, 1024, 32000
HEADS, KV_HEADS, HEAD_DIM = 8, 4, 128
EXPERTS, CHOSEN, WIDTH = 48, 8, 512
BF16_ONE = b"\x80\x3f"
# Keeps the sign of a bf16's high byte and sets its exponent, for magnitudes from 1/128 to 1/32.
HIGH_BYTES = bytes(byte & 0x80 | 0x3C for byte in range(256))


def shapes() -> Iterator[tuple[str, list[int]]]:
    yield "model.embed_tokens", [VOCAB, HIDDEN]
    yield "model.norm", [HIDDEN]
    yield "lm_head", [VOCAB, HIDDEN]
    layer = {
        "input_layernorm": [HIDDEN],
        "post_attention_layernorm": [HIDDEN],
        "self_attn.q_proj": [HEADS * HEAD_DIM, HIDDEN],
        "self_attn.k_proj": [KV_HEADS * HEAD_DIM, HIDDEN],
        "self_attn.v_proj": [KV_HEADS * HEAD_DIM, HIDDEN],
        "self_attn.o_proj": [HIDDEN, HEADS * HEAD_DIM],
        "self_attn.q_norm": [HEAD_DIM],
        "self_attn.k_norm": [HEAD_DIM],
        "mlp.gate": [EXPERTS, HIDDEN],
    }
    for expert in range(EXPERTS):
        layer[f"mlp.experts.{expert}.gate_proj"] = layer[f"mlp.experts.{expert}.up_proj"] = [WIDTH, HIDDEN]
        layer[f"mlp.experts.{expert}.down_proj"] = [HIDDEN, WIDTH]
    for index in range(LAYERS):
        yield from ((f"model.layers.{index}.{name}", shape) for name, shape in layer.items())


def numbers(shape: list[int]) -> bytes:
    """Ones for a norm, random weights for a matrix."""
    if len(shape) == 1:
        return BF16_ONE * shape[0]
    data = bytearray(random.randbytes(2 * math.prod(shape)))
    data[1::2] = data[1::2].translate(HIGH_BYTES)
    return bytes(data)


def write_weights(path: pathlib.Path) -> None:
    header, end = {}, 0
    for name, shape in shapes():
        start, end = end, end + 2 * math.prod(shape)
        header[f"{name}.weight"] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.writelines(numbers(shape) for _, shape in shapes())


def main() -> None:
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    directory = pathlib.Path(sys.argv[1])
    directory.mkdir(parents=True, exist_ok=True)
    config = {
        "model_type": "qwen3_moe",
        "vocab_size": VOCAB,
        "hidden_size": HIDDEN,
        "num_hidden_layers": LAYERS,
        "num_attention_heads": HEADS,
        "num_key_value_heads": KV_HEADS,
        "head_dim": HEAD_DIM,
        "num_experts": EXPERTS,
        "num_experts_per_tok": CHOSEN,
        "moe_intermediate_size": WIDTH,
        "norm_topk_prob": True,
    }
    (directory / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    random.seed(1)
    write_weights(directory / "model.safetensors")


if __name__ == "__main__":
    main()
