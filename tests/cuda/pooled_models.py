"""Qwen4 and GLM-5.3-Flash with the layers of their default configurations, as sparse files of zeros.

Each has a recurrent layer and two sparse ones. Experts are few, and GLM-5.3-Flash has the heads of one of eight ranks.
`write_flash_next` writes a whole published model instead.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, Callable, Dict, Tuple

from indexed_models import COMMON, indexed_mla, norms_and_experts, plain, quantized, save, stream_mix
from sparse_quantized import FORMATS, Tensors, projection

Matrices = Dict[str, Tuple[int, int]]
Format = Callable[[Matrices], Tensors]

LAYERS = {
    "num_hidden_layers": 3,
    "layer_types": ["linear_attention", "indexed_attention", "indexed_attention"],
    "max_position_embeddings": 163_840,
}
GLM: dict[str, Any] = COMMON | LAYERS
GLM |= {
    "model_type": "glm5_next_text",
    "pad_token_id": 0,
    "hidden_size": 4096,
    "mlp_layer_types": ["sparse"] * 3,
    "hc_mult": 4,
}
GLM |= {
    "num_attention_heads": 8,
    "num_key_value_heads": 8,
    "linear_num_heads": 8,
    "index_n_heads": 32,
    "index_kpool": 4,
}
GLM |= {"q_lora_rank": 1536, "kv_lora_rank": 512, "qk_rope_head_dim": 0, "qk_nope_head_dim": 256, "v_head_dim": 256}
QWEN: dict[str, Any] = LAYERS | {
    "model_type": "qwen4_moe_text",
    "vocab_size": 512,
    "eos_token_id": 1,
    "hidden_size": 2048,
    "num_attention_heads": 16,
    "linear_num_value_heads": 32,
    "moe_intermediate_size": 512,
    "num_experts": 16,
}
QWEN |= {"indexer_head_dim": 128, "partial_rotary_factor": 0.25, "quantization_config": COMMON["quantization_config"]}
QWEN |= {
    "ple_layer_ids": [1],
    "ngram_vocab_size_base": 100,
    "make_ngram_vocab_size_divisible_by": 4096,
    "split_ngram_parts": 1,
}
FLASH_NEXT: dict[str, Any] = QWEN | {
    "vocab_size": 248_320,
    "max_position_embeddings": 262_144,
    "hidden_size": 2560,
    "num_attention_heads": 24,
    "linear_num_value_heads": 48,
    "moe_intermediate_size": 640,
    "shared_expert_intermediate_size": 640,
    "num_experts": 512,
    "ple_layer_ids": [2],
    "ngram_vocab_size_base": 20_000_000,
    "make_ngram_vocab_size_divisible_by": 128,
    "split_ngram_parts": 128,
    "quantization_config": FORMATS["nvfp4"],
}


def under(prefix: str, tensors: Tensors) -> Tensors:
    return {f"{prefix}.{name}": tensor for name, tensor in tensors.items()}


def weights(shapes: dict[str, list[int]]) -> Tensors:
    return plain({f"{name}.weight": shape for name, shape in shapes.items()})


def write_glm(folder: Path) -> None:
    hidden, heads, dim = GLM["hidden_size"], GLM["linear_num_heads"], 128
    width = heads * dim
    kimi = quantized({f"{part}_proj": (width, hidden) for part in "qkv"} | {"o_proj": (hidden, width)})
    kimi |= weights({f"{part}_conv1d": [width, 1, 4] for part in "qkv"} | {"b_proj": [heads, hidden], "o_norm": [dim]})
    for part in "fg":
        kimi |= weights({f"{part}_a_proj": [dim, hidden], f"{part}_b_proj": [width, dim]})
    kimi |= plain({"A_log": [heads], "dt_bias": [width]})
    pool = plain({"index_kpool_compress_ape": [GLM["index_kpool"], dim], "index_kpool_compress_gate": [dim, hidden]})
    rest = norms_and_experts(GLM, ("gate_proj", "up_proj", "down_proj"))
    rest |= stream_mix("hc_attn_", GLM, [4, 4, 16]) | stream_mix("hc_ffn_", GLM, [4, 4, 16])
    tensors = weights({"model.embed_tokens": [512, hidden], "lm_head": [512, hidden], "model.norm": [hidden]})
    sparse = indexed_mla(GLM) | under("indexer", pool)
    for index, attention in enumerate([kimi, sparse, sparse]):
        tensors |= under(f"model.layers.{index}", rest | under("self_attn", attention))
    save(folder, GLM, tensors)


def write_qwen(folder: Path) -> None:
    table = weights({"shard_0": [4096, 128]})
    save(folder, QWEN, qwen(QWEN, table, quantized, quantized))


def write_flash_next(folder: Path) -> None:
    """Qwen3.8-Flash-Next as NVIDIA quantises it: routed experts in NVFP4, and the n-gram table in FP8."""
    table: Tensors = {f"shard_{index}.weight": ("F8_E4M3", [2_500_012, 160]) for index in range(128)}
    table["weight_scale"] = ("BF16", [1])
    types = ["linear_attention" if index % 4 < 3 else "full_attention" for index in range(48)]
    config = FLASH_NEXT | {"num_hidden_layers": len(types), "layer_types": types}
    save(folder, config, qwen(config, table, in_bf16, in_nvfp4))


def in_bf16(shapes: Matrices) -> Tensors:
    return weights({name: list(shape) for name, shape in shapes.items()})


def in_nvfp4(shapes: Matrices) -> Tensors:
    tensors: Tensors = {}
    for name, shape in shapes.items():
        tensors |= under(name, projection("nvfp4", *shape))
    return tensors


def qwen(config: dict[str, Any], table: Tensors, dense: Format, routed: Format) -> Tensors:
    hidden, width, experts = config["hidden_size"], config["moe_intermediate_size"], config["num_experts"]
    streams = 4 * hidden
    ngrams = weights({f"norm_{part}": [streams] for part in ("key", "query", "conv")} | {"conv1d": [streams, 1, 4]})
    ngrams |= weights({"key_proj": [streams, hidden], "value_proj": [hidden, hidden]})
    ngrams |= under("ple_embedding.ngram_embedding", table)

    gate = weights(
        {"hc_norm": [streams], "input_mix_weight_down": [320, streams], "input_mix_weight_up": [streams, 320]}
    )
    rest = weights({"mlp.gate": [experts, hidden], "mlp.shared_expert_gate": [1, hidden]})
    for sublayer in ("attn", "mlp"):
        rest |= under(f"{sublayer}_hyper_connection", gate | weights({"block_inject_weight": [4, streams]}))
    expert = {"gate_proj": (width, hidden), "up_proj": (width, hidden), "down_proj": (hidden, width)}
    rest |= under("mlp.shared_expert", dense(expert))
    for index in range(experts):
        rest |= under(f"mlp.experts.{index}", routed(expert))

    tensors = weights({name: [config["vocab_size"], hidden] for name in ("model.embed_tokens", "lm_head")})
    tensors |= under("model.hyper_connection_mixer", gate)
    tensors |= under(f"model.layers.{config['ple_layer_ids'][0] - 1}.ple", ngrams)
    for index, kind in enumerate(config["layer_types"]):
        mixer = qwen_delta_net if kind == "linear_attention" else qwen_attention
        tensors |= under(f"model.layers.{index}", rest | mixer(config, dense))
    return tensors


def qwen_delta_net(config: dict[str, Any], dense: Format) -> Tensors:
    hidden, heads = config["hidden_size"], config["linear_num_value_heads"]
    values, channels = 128 * heads, 128 * (2 * 16 + heads)
    delta = dense({"in_proj_qkv": (channels, hidden), "in_proj_z": (values, hidden), "out_proj": (hidden, values)})
    delta |= weights({"in_proj_a": [heads, hidden], "in_proj_b": [heads, hidden]})
    delta |= weights({"conv1d": [channels, 1, 4], "norm": [128]})
    return under("linear_attn", delta | plain({"A_log": [heads], "dt_bias": [heads]}))


def qwen_attention(config: dict[str, Any], dense: Format) -> Tensors:
    hidden, values = config["hidden_size"], 256 * config["num_attention_heads"]
    sparse = dense({"q_proj": (2 * values, hidden), "k_proj": (512, hidden), "v_proj": (512, hidden)})
    sparse |= dense({"o_proj": (hidden, values)}) | weights({"q_norm": [256], "k_norm": [256]})
    indexer = weights({"index_qk_proj": [5 * 128, hidden], "q_layernorm": [128], "k_layernorm": [128]})
    return under("self_attn", sparse | under("indexer", indexer))
