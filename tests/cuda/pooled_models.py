"""Qwen4 and GLM-5.3-Flash with the layers of their default configurations, as sparse files of zeros.

Each has a recurrent layer and two sparse ones. Experts are few, and GLM-5.3-Flash has the heads of one of eight ranks.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from indexed_models import COMMON, indexed_mla, norms_and_experts, plain, quantized, save, stream_mix
from sparse_quantized import Tensors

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
    "num_experts": 16,
}
QWEN |= {"indexer_head_dim": 128, "partial_rotary_factor": 0.25, "quantization_config": COMMON["quantization_config"]}
QWEN |= {
    "ple_layer_ids": [1],
    "ngram_vocab_size_base": 100,
    "make_ngram_vocab_size_divisible_by": 4096,
    "split_ngram_parts": 1,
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
    hidden, streams, values, channels = 2048, 4 * 2048, 4096, 8192
    delta = quantized({"in_proj_qkv": (channels, hidden), "in_proj_z": (values, hidden), "out_proj": (hidden, values)})
    delta |= weights({"in_proj_a": [32, hidden], "in_proj_b": [32, hidden], "conv1d": [channels, 1, 4], "norm": [128]})
    delta |= plain({"A_log": [32], "dt_bias": [32]})
    ngrams = weights({f"norm_{part}": [streams] for part in ("key", "query", "conv")} | {"conv1d": [streams, 1, 4]})
    ngrams |= weights({"key_proj": [streams, hidden], "value_proj": [hidden, hidden]})
    ngrams |= weights({"ple_embedding.ngram_embedding.shard_0": [4096, 128]})
    sparse = quantized({"q_proj": (2 * values, hidden), "k_proj": (512, hidden), "v_proj": (512, hidden)})
    sparse |= quantized({"o_proj": (hidden, values)}) | weights({"q_norm": [256], "k_norm": [256]})
    sparse |= under(
        "indexer", weights({"index_qk_proj": [5 * 128, hidden], "q_layernorm": [128], "k_layernorm": [128]})
    )
    gate = weights(
        {"hc_norm": [streams], "input_mix_weight_down": [320, streams], "input_mix_weight_up": [streams, 320]}
    )
    rest = weights({"mlp.gate": [QWEN["num_experts"], hidden], "mlp.shared_expert_gate": [1, hidden]})
    for sublayer in ("attn", "mlp"):
        rest |= under(f"{sublayer}_hyper_connection", gate | weights({"block_inject_weight": [4, streams]}))
    expert = quantized({"gate_proj": (512, hidden), "up_proj": (512, hidden), "down_proj": (hidden, 512)})
    for name in ["shared_expert", *(f"experts.{index}" for index in range(QWEN["num_experts"]))]:
        rest |= under(f"mlp.{name}", expert)
    tensors = weights({"model.embed_tokens": [512, hidden], "lm_head": [512, hidden]})
    tensors |= under("model.hyper_connection_mixer", gate)
    recurrent_layer = under("linear_attn", delta) | under("ple", ngrams)
    sparse_layer = under("self_attn", sparse)
    for index, own in enumerate([recurrent_layer, sparse_layer, sparse_layer]):
        tensors |= under(f"model.layers.{index}", rest | own)
    save(folder, QWEN, tensors)
