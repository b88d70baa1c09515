"""Writes a GGUF model of random layers whose greedy answers are known, so that every server gives the same ones.

The LM head's row of each word is the embedding of the word before it in one long chain, and the layers change an
embedding too little to hide that. So an answer is the part of the chain after the prompt's last token, and it costs
what any answer costs. The chain goes to a JSON file beside the model, as pairs of a token and its text.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import NamedTuple

import gguf
import numpy as np
from install import making
from numpy.typing import NDArray

HIDDEN = 2048
HEAD_DIM = 128
CONTEXT_TOKENS = 65_536
BLOCK_WEIGHTS = 256
EXPERTS_USED = 8
# Standard deviations. The layers then add about as much to an embedding as it has.
EMBEDDING_SPREAD = 1.0
WEIGHT_SPREAD = 0.02


class Shape(NamedTuple):
    architecture: str
    heads: int
    kv_heads: int
    feed_width: int
    experts: int = 0


# Qwen3-1.7B and Qwen3-30B-A3B.
SHAPES = {"dense": Shape("qwen3", 16, 8, 6144), "moe": Shape("qwen3moe", 32, 4, 768, 128)}


def half_bytes(number: float) -> NDArray[np.uint8]:
    return np.array([number], np.float16).view(np.uint8)


def random_blocks(draw: np.random.Generator, shape: list[int], block_bytes: int) -> NDArray[np.uint8]:
    return draw.integers(0, 256, (*shape[:-1], shape[-1] // BLOCK_WEIGHTS, block_bytes), np.uint8)


def q4_k(draw: np.random.Generator, shape: list[int], spread: float) -> NDArray[np.uint8]:
    """Random codes. Every group of a block has the scale 1 and the minimum 1, which centre them."""
    blocks = random_blocks(draw, shape, 144)
    step = spread / np.std(np.arange(16)).item()
    blocks[..., 0:2] = half_bytes(step)
    blocks[..., 2:4] = half_bytes(7.5 * step)
    blocks[..., 4:12] = 0x01
    blocks[..., 12:16] = 0x11
    return blocks.reshape(*shape[:-1], -1)


def q6_k(draw: np.random.Generator, shape: list[int], spread: float) -> NDArray[np.uint8]:
    """Random codes. The groups of a block have the scales 1 and -1 by turns, which centre them."""
    blocks = random_blocks(draw, shape, 210)
    blocks[..., 192:208] = np.array([1, -1] * 8, np.int8).view(np.uint8)
    blocks[..., 208:210] = half_bytes(spread / np.std(np.arange(64)).item())
    return blocks.reshape(*shape[:-1], -1)


def add_config(writer: gguf.GGUFWriter, shape: Shape, layers: int) -> None:
    writer.add_block_count(layers)
    writer.add_context_length(CONTEXT_TOKENS)
    writer.add_embedding_length(HIDDEN)
    writer.add_feed_forward_length(shape.feed_width)
    writer.add_head_count(shape.heads)
    writer.add_head_count_kv(shape.kv_heads)
    writer.add_key_length(HEAD_DIM)
    writer.add_value_length(HEAD_DIM)
    writer.add_rope_freq_base(1e6)
    writer.add_layer_norm_rms_eps(1e-6)
    if shape.experts:
        writer.add_expert_count(shape.experts)
        writer.add_expert_used_count(EXPERTS_USED)
        writer.add_expert_feed_forward_length(shape.feed_width)


def add_layer(writer: gguf.GGUFWriter, draw: np.random.Generator, shape: Shape, layer: int) -> None:
    norms = {"attn_norm": HIDDEN, "ffn_norm": HIDDEN, "attn_q_norm": HEAD_DIM, "attn_k_norm": HEAD_DIM}
    for name, width in norms.items():
        writer.add_tensor(f"blk.{layer}.{name}.weight", np.ones(width, np.float32))
    if shape.experts:
        router = draw.normal(0, WEIGHT_SPREAD, (shape.experts, HIDDEN)).astype(np.float32)
        writer.add_tensor(f"blk.{layer}.ffn_gate_inp.weight", router)

    experts = [shape.experts] if shape.experts else []
    suffix = "_exps" if shape.experts else ""
    matrices = {
        "attn_q": [shape.heads * HEAD_DIM, HIDDEN],
        "attn_k": [shape.kv_heads * HEAD_DIM, HIDDEN],
        "attn_v": [shape.kv_heads * HEAD_DIM, HIDDEN],
        "attn_output": [HIDDEN, shape.heads * HEAD_DIM],
        f"ffn_gate{suffix}": [*experts, shape.feed_width, HIDDEN],
        f"ffn_up{suffix}": [*experts, shape.feed_width, HIDDEN],
        f"ffn_down{suffix}": [*experts, HIDDEN, shape.feed_width],
    }
    for name, sides in matrices.items():
        # Q4_K_M has six bits for these in half of the layers.
        has_six_bits = layer % 2 == 1 and name.startswith(("attn_v", "ffn_down"))
        kind = gguf.GGMLQuantizationType.Q6_K if has_six_bits else gguf.GGMLQuantizationType.Q4_K
        blocks = (q6_k if has_six_bits else q4_k)(draw, sides, WEIGHT_SPREAD)
        writer.add_tensor(f"blk.{layer}.{name}.weight", blocks, raw_dtype=kind)


def write(path: Path, tokenizer: gguf.GGUFReader, shape: Shape, layers: int) -> None:
    writer = gguf.GGUFWriter(path, shape.architecture)
    add_config(writer, shape, layers)
    for name, field in tokenizer.fields.items():
        if name.startswith("tokenizer."):
            writer.add_key_value(name, field.contents(), field.types[0], *field.types[1:])

    # Whole words only, so that no server holds back a part of a character.
    draw = np.random.default_rng(0)
    texts = [token.replace("Ġ", " ") for token in tokenizer.fields["tokenizer.ggml.tokens"].contents()]
    chain = draw.permutation([token for token, text in enumerate(texts) if re.fullmatch(" ?[A-Za-z]+", text)])
    path.with_name("chain.json").write_text(json.dumps([(token, texts[token]) for token in chain.tolist()]))

    embeddings = q4_k(draw, [len(texts), HIDDEN], EMBEDDING_SPREAD)
    head = q4_k(draw, [len(texts), HIDDEN], EMBEDDING_SPREAD)
    head[chain[1:]] = embeddings[chain[:-1]]
    writer.add_tensor("token_embd.weight", embeddings, raw_dtype=gguf.GGMLQuantizationType.Q4_K)
    writer.add_tensor("output.weight", head, raw_dtype=gguf.GGMLQuantizationType.Q4_K)
    writer.add_tensor("output_norm.weight", np.full(HIDDEN, WEIGHT_SPREAD, np.float32))
    for layer in range(layers):
        add_layer(writer, draw, shape, layer)

    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("shape", choices=SHAPES)
    parser.add_argument("tokenizer", type=Path, help="a GGUF file with a byte-level tokenizer")
    parser.add_argument("folder", type=Path, help="gets model.gguf and chain.json; one that exists stays as it is")
    parser.add_argument("--layers", type=int, default=4)
    args = parser.parse_args()
    if args.folder.exists():
        return

    with making(args.folder) as folder:
        folder.mkdir()
        write(folder / "model.gguf", gguf.GGUFReader(args.tokenizer), SHAPES[args.shape], args.layers)


if __name__ == "__main__":
    main()
