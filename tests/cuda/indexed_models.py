"""Checkpoints with the published sparse attention of each family, in blocks of FP8, as sparse files of zeros.

Their experts are few and narrow. DeepSeek-V3.2 and GLM-5 have the heads of one of eight ranks.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

from sparse_quantized import FORMATS, TYPE_BYTES, Tensors, projection

COMMON: dict[str, Any] = {
    "vocab_size": 512,
    "eos_token_id": 1,
    "moe_intermediate_size": 256,
    "n_routed_experts": 16,
    "n_shared_experts": 1,
    "index_head_dim": 128,
    "quantization_config": FORMATS["fp8-block"],
}
MLA = COMMON | {"num_hidden_layers": 2, "first_k_dense_replace": 0, "kv_lora_rank": 512, "qk_rope_head_dim": 64}
DEEPSEEK_V32 = MLA | {
    "model_type": "deepseek_v32",
    "hidden_size": 7168,
    "num_attention_heads": 16,
    "num_key_value_heads": 16,
    "q_lora_rank": 1536,
    "qk_nope_head_dim": 128,
    "v_head_dim": 128,
    "index_n_heads": 64,
}
GLM_5 = MLA | {
    "model_type": "glm_moe_dsa",
    "hidden_size": 6144,
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "q_lora_rank": 2048,
    "qk_nope_head_dim": 192,
    "v_head_dim": 256,
    "index_n_heads": 32,
}
DEEPSEEK_V4 = COMMON | {
    "model_type": "deepseek_v4",
    "hidden_size": 4096,
    "num_hidden_layers": 4,
    "compress_ratios": [4, 4, 128, 128],
    "num_hash_layers": 1,
    "num_experts_per_tok": 6,
    "num_attention_heads": 64,
    "head_dim": 512,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "o_lora_rank": 1024,
    "index_n_heads": 64,
    "hc_mult": 4,
}


def quantized(shapes: dict[str, tuple[int, int]]) -> Tensors:
    parts = {name: projection("fp8-block", *shape) for name, shape in shapes.items()}
    return {f"{name}.{part}": tensor for name, own in parts.items() for part, tensor in own.items()}


def plain(shapes: dict[str, list[int]]) -> Tensors:
    return {name: ("BF16", shape) for name, shape in shapes.items()}


def norms_and_experts(config: dict[str, Any], projections: tuple[str, str, str]) -> Tensors:
    """`projections` name an expert's gate, up and down."""
    hidden, width, experts = config["hidden_size"], config["moe_intermediate_size"], config["n_routed_experts"]
    tensors = plain({f"{name}_layernorm.weight": [hidden] for name in ("input", "post_attention")})
    tensors |= plain({"mlp.gate.weight": [experts, hidden], "mlp.gate.e_score_correction_bias": [experts]})
    gate, up, down = projections
    for mlp in ["shared_experts", *(f"experts.{index}" for index in range(experts))]:
        shapes = {gate: (width, hidden), up: (width, hidden), down: (hidden, width)}
        tensors |= quantized({f"mlp.{mlp}.{name}": shape for name, shape in shapes.items()})
    return tensors


def indexed_mla(config: dict[str, Any]) -> Tensors:
    hidden, heads, queries = config["hidden_size"], config["num_attention_heads"], config["q_lora_rank"]
    rank, rotary = config["kv_lora_rank"], config["qk_rope_head_dim"]
    key, value = config["qk_nope_head_dim"], config["v_head_dim"]
    index_heads, index_dim = config["index_n_heads"], config["index_head_dim"]
    shapes = {"q_a_proj": (queries, hidden), "q_b_proj": (heads * (key + rotary), queries)}
    shapes |= {"kv_a_proj_with_mqa": (rank + rotary, hidden), "kv_b_proj": (heads * (key + value), rank)}
    shapes |= {"o_proj": (hidden, heads * value)}
    shapes |= {"indexer.wq_b": (index_heads * index_dim, queries), "indexer.wk": (index_dim, hidden)}
    others = {"q_a_layernorm.weight": [queries], "kv_a_layernorm.weight": [rank]}
    others |= {f"indexer.k_norm.{part}": [index_dim] for part in ("weight", "bias")}
    return quantized(shapes) | plain(others | {"indexer.weights_proj.weight": [index_heads, hidden]})


def compressor(name: str, ratio: int, dim: int, hidden: int) -> Tensors:
    width = 2 * dim if ratio == 4 else dim
    shapes = {f"{part}_proj.weight": [width, hidden] for part in ("kv", "gate")}
    shapes |= {"position_bias": [ratio, width], "kv_norm.weight": [dim]}
    return plain({f"{name}.{part}": shape for part, shape in shapes.items()})


def compressed_attention(config: dict[str, Any], ratio: int) -> Tensors:
    hidden, heads, queries = config["hidden_size"], config["num_attention_heads"], config["q_lora_rank"]
    dim, outputs = config["head_dim"], config["o_groups"] * config["o_lora_rank"]
    shapes = {"q_a_proj": (queries, hidden), "q_b_proj": (heads * dim, queries), "kv_proj": (dim, hidden)}
    shapes |= {"o_a_proj": (outputs, heads * dim // config["o_groups"]), "o_b_proj": (hidden, outputs)}
    tensors = quantized(shapes) | plain({"q_a_norm.weight": [queries], "kv_norm.weight": [dim], "sinks": [heads]})
    tensors |= compressor("compressor", ratio, dim, hidden)
    if ratio == 4:
        index_heads, index_dim = config["index_n_heads"], config["index_head_dim"]
        tensors |= compressor("compressor.indexer", ratio, index_dim, hidden)
        tensors |= quantized({"compressor.indexer.q_b_proj": (index_heads * index_dim, queries)})
        tensors |= plain({"compressor.indexer.scorer.weights_proj.weight": [index_heads, hidden]})
    return tensors


def stream_mix(prefix: str, config: dict[str, Any], outputs: list[int]) -> Tensors:
    rows, columns = sum(outputs), config["hc_mult"] * config["hidden_size"]
    return plain({f"{prefix}fn": [rows, columns], f"{prefix}base": [rows], f"{prefix}scale": [len(outputs)]})


def layer(config: dict[str, Any], index: int) -> Tensors:
    if "hc_mult" not in config:
        attention, tensors = indexed_mla(config), norms_and_experts(config, ("gate_proj", "up_proj", "down_proj"))
    else:
        attention = compressed_attention(config, config["compress_ratios"][index])
        tensors, streams = norms_and_experts(config, ("w1", "w3", "w2")), config["hc_mult"]
        for prefix in ("attn_hc.", "ffn_hc."):
            tensors |= stream_mix(prefix, config, [streams, streams, streams * streams])
        if index < config["num_hash_layers"]:
            del tensors["mlp.gate.e_score_correction_bias"]
            tensors["mlp.gate.tid2eid"] = ("I32", [config["vocab_size"], config["num_experts_per_tok"]])
    return tensors | {f"self_attn.{name}": tensor for name, tensor in attention.items()}


def write(folder: Path, config: dict[str, Any]) -> None:
    table = [config["vocab_size"], config["hidden_size"]]
    tensors = plain({"model.embed_tokens.weight": table, "lm_head.weight": table, "model.norm.weight": table[1:]})
    if "hc_mult" in config:
        tensors |= stream_mix("model.hc_head.hc_", config, [config["hc_mult"]])
    for index in range(config["num_hidden_layers"]):
        tensors |= {f"model.layers.{index}.{name}": tensor for name, tensor in layer(config, index).items()}
    save(folder, config, tensors)


def save(folder: Path, config: dict[str, Any], tensors: Tensors) -> None:
    header, size = {}, 0
    for name, (dtype, shape) in tensors.items():
        start, size = size, size + TYPE_BYTES[dtype] * math.prod(shape)
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [start, size]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with (folder / "model.safetensors").open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(8 + len(text) + size)
    (folder / "config.json").write_text(json.dumps(config))
