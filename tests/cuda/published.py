"""Whole models of published shapes, with bf16 zeros in sparse files."""

from __future__ import annotations

import json
import math
import shutil
from pathlib import Path
from typing import Any, Dict, List

from mock_driver import DATA

Shapes = Dict[str, List[int]]
# It has a tokenizer and a chat template for images.
TINY_VISION = DATA / "vision/qwen3_5"

QWEN3_8B: dict[str, Any] = {
    "model_type": "qwen3",
    "vocab_size": 151936,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 36,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 40960,
    "tie_word_embeddings": False,
    "eos_token_id": 151645,
}
QWEN3_5_9B: dict[str, Any] = {
    "model_type": "qwen3_5_text",
    "vocab_size": 248320,
    "hidden_size": 4096,
    "intermediate_size": 12288,
    "num_hidden_layers": 32,
    "layer_types": (["linear_attention"] * 3 + ["full_attention"]) * 8,
    "num_attention_heads": 16,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "linear_conv_kernel_dim": 4,
    "linear_num_key_heads": 16,
    "linear_num_value_heads": 32,
    "linear_key_head_dim": 128,
    "linear_value_head_dim": 128,
    "mtp_num_hidden_layers": 1,
    "max_position_embeddings": 262144,
    "rope_parameters": {"mrope_section": [11, 11, 10], "partial_rotary_factor": 0.25, "rope_theta": 1e7},
    "eos_token_id": 2,
}
QWEN3_5_TOWER = {
    "depth": 27,
    "hidden_size": 1152,
    "intermediate_size": 4304,
    "num_heads": 16,
    "patch_size": 16,
    "num_position_embeddings": 2304,
}
QWEN3_5_PIXELS = {"shortest_edge": 65536, "longest_edge": 16777216}


def qwen3(folder: Path, config: dict[str, Any]) -> None:
    shapes = tables(config, "model.")
    for index in range(config["num_hidden_layers"]):
        shapes |= under(f"model.layers.{index}.", attention(config, gates=0) | mlp(config))
    write(folder, config, shapes)


def qwen3_5(folder: Path, text: dict[str, Any]) -> None:
    """With the vision tower and the MTP head."""
    hidden, attending = text["hidden_size"], attention(text, gates=1) | mlp(text)
    shapes = tables(text, "model.language_model.") | under("model.visual.", tower(hidden))
    for index, kind in enumerate(text["layer_types"]):
        layer = attending if kind == "full_attention" else delta_net(text) | mlp(text)
        shapes |= under(f"model.language_model.layers.{index}.", layer)
    shapes |= under("mtp.layers.0.", attending) | {"mtp.fc.weight": [hidden, 2 * hidden]}
    shapes |= {f"mtp.{name}.weight": [hidden] for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden")}
    for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja"):
        shutil.copy(TINY_VISION / name, folder)
    (folder / "preprocessor_config.json").write_text(json.dumps({"size": QWEN3_5_PIXELS}))
    config = json.loads((TINY_VISION / "config.json").read_text()) | {"dtype": "bfloat16", "text_config": text}
    config["vision_config"] |= QWEN3_5_TOWER | {"out_hidden_size": hidden}
    write(folder, config, shapes)


def under(prefix: str, shapes: Shapes) -> Shapes:
    return {prefix + name: shape for name, shape in shapes.items()}


def tables(config: dict[str, Any], prefix: str) -> Shapes:
    table = [config["vocab_size"], config["hidden_size"]]
    return {"lm_head.weight": table} | under(prefix, {"embed_tokens.weight": table, "norm.weight": table[1:]})


def mlp(config: dict[str, Any]) -> Shapes:
    """With both norms of its layer."""
    hidden, width = config["hidden_size"], config["intermediate_size"]
    shapes = {"mlp.gate_proj": [width, hidden], "mlp.up_proj": [width, hidden], "mlp.down_proj": [hidden, width]}
    shapes |= {"input_layernorm": [hidden], "post_attention_layernorm": [hidden]}
    return {f"{name}.weight": shape for name, shape in shapes.items()}


def attention(config: dict[str, Any], gates: int) -> Shapes:
    hidden, head = config["hidden_size"], config["head_dim"]
    queries, kv = config["num_attention_heads"] * head, config["num_key_value_heads"] * head
    shapes = {"q_proj": [(1 + gates) * queries, hidden], "k_proj": [kv, hidden], "v_proj": [kv, hidden]}
    shapes |= {"o_proj": [hidden, queries], "q_norm": [head], "k_norm": [head]}
    return {f"self_attn.{name}.weight": shape for name, shape in shapes.items()}


def delta_net(config: dict[str, Any]) -> Shapes:
    hidden, heads, head = config["hidden_size"], config["linear_num_value_heads"], config["linear_value_head_dim"]
    channels = 2 * config["linear_num_key_heads"] * config["linear_key_head_dim"] + heads * head
    shapes = {"in_proj_qkv": [channels, hidden], "in_proj_z": [heads * head, hidden], "norm": [head]}
    shapes |= {"in_proj_a": [heads, hidden], "in_proj_b": [heads, hidden], "out_proj": [hidden, heads * head]}
    shapes |= {"conv1d": [channels, 1, config["linear_conv_kernel_dim"]]}
    weights = {f"{name}.weight": shape for name, shape in shapes.items()}
    return under("linear_attn.", weights | {"A_log": [heads], "dt_bias": [heads]})


def tower(output: int) -> Shapes:
    hidden, width, patch = (QWEN3_5_TOWER[name] for name in ("hidden_size", "intermediate_size", "patch_size"))
    layer = {"norm1": [hidden], "norm2": [hidden], "attn.qkv": [3 * hidden, hidden], "attn.proj": [hidden, hidden]}
    layer |= {"mlp.linear_fc1": [width, hidden], "mlp.linear_fc2": [hidden, width]}
    modules = {"patch_embed.proj": [hidden, 3, 2, patch, patch], "merger.norm": [hidden]}
    modules |= {"merger.linear_fc1": [4 * hidden, 4 * hidden], "merger.linear_fc2": [output, 4 * hidden]}
    for index in range(QWEN3_5_TOWER["depth"]):
        modules |= under(f"blocks.{index}.", layer)
    shapes = {"pos_embed.weight": [QWEN3_5_TOWER["num_position_embeddings"], hidden]}
    for name, shape in modules.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    return shapes


def write(folder: Path, config: dict[str, Any], shapes: Shapes) -> None:
    header, size = {}, 0
    for name, shape in shapes.items():
        start, size = size, size + 2 * math.prod(shape)
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, size]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + size)
    (folder / "config.json").write_text(json.dumps(config))
