"""Writes tiny models of this folder as converted/NAME.gguf, in f32 and by the conventions of llama.cpp's converter.

usage: make_gguf.py [NAME...]        (needs transformers, torch and gguf; the tests do not)

The files have no tokenizer. Their reference answers are the golden rows of the directories.
"""

from __future__ import annotations

import pathlib
import sys
from collections.abc import Iterator
from typing import Any

import gguf
import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

HERE = pathlib.Path(__file__).parent
KEPT = ["tiny-gemma3-multimodal", "tiny-glm4-moe", "tiny-qwen3-5-moe-multimodal"]
ARCHITECTURES = {
    "llama": gguf.MODEL_ARCH.LLAMA,
    "mixtral": gguf.MODEL_ARCH.LLAMA,
    "qwen3_moe": gguf.MODEL_ARCH.QWEN3MOE,
    "glm4_moe": gguf.MODEL_ARCH.GLM4_MOE,
    "gemma3_text": gguf.MODEL_ARCH.GEMMA3,
    "qwen3_5_text": gguf.MODEL_ARCH.QWEN35,
    "qwen3_5_moe_text": gguf.MODEL_ARCH.QWEN35MOE,
}
# GGUF's keys, and the fields of the configuration that they copy where it has them.
COPIED = {
    "vocab_size": "vocab_size",
    "block_count": "num_hidden_layers",
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.key_length": "head_dim",
    "attention.value_length": "head_dim",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
    "attention.sliding_window": "sliding_window",
    "attention.sliding_window_pattern": "_sliding_window_pattern",
    "expert_used_count": "num_experts_per_tok",
    "expert_feed_forward_length": "moe_intermediate_size",
    "expert_shared_feed_forward_length": "shared_expert_intermediate_size",
    "expert_shared_count": "n_shared_experts",
    "expert_group_count": "n_group",
    "expert_group_used_count": "topk_group",
    "expert_weights_scale": "routed_scaling_factor",
    "expert_weights_norm": "norm_topk_prob",
    "leading_dense_block_count": "first_k_dense_replace",
    "ssm.conv_kernel": "linear_conv_kernel_dim",
    "ssm.state_size": "linear_key_head_dim",
    "ssm.group_count": "linear_num_key_heads",
    "ssm.time_step_rank": "linear_num_value_heads",
}


def keys(config: Any) -> dict[str, Any]:
    found = {key: getattr(config, field, None) for key, field in COPIED.items()}
    found["expert_count"] = getattr(config, "num_experts", None) or getattr(config, "num_local_experts", None)
    rope = config.rope_parameters.get("full_attention", config.rope_parameters)
    found["rope.freq_base"] = float(rope["rope_theta"])
    if rope["rope_type"] != "default":
        found["rope.scaling.type"], found["rope.scaling.factor"] = rope["rope_type"], rope["factor"]
        found["rope.scaling.original_context_length"] = rope.get("original_max_position_embeddings")
    if "partial_rotary_factor" in rope:
        found["rope.dimension_count"] = int(config.head_dim * rope["partial_rotary_factor"])
    if "mrope_section" in rope:
        found["rope.dimension_sections"] = [*rope["mrope_section"], 0]
        found["ssm.inner_size"] = config.linear_num_value_heads * config.linear_value_head_dim
        found["full_attention_interval"] = config.layer_types.index("full_attention") + 1
    return {key: value for key, value in found.items() if value is not None}


def tiled(config: Any, part: str, weights: torch.Tensor) -> torch.Tensor:
    """A recurrent layer's tensor with its value heads reordered, so that key heads take turns."""
    if part == "out_proj":
        return tiled(config, "in_proj_z", weights.T).T
    key_heads, value_heads = config.linear_num_key_heads, config.linear_num_value_heads
    first = 2 * key_heads * config.linear_key_head_dim if part in ("in_proj_qkv", "conv1d") else 0
    values = weights[first:]
    heads = values.reshape(key_heads, value_heads // key_heads, -1).transpose(0, 1)
    return torch.cat([weights[:first], heads.reshape(values.shape)])


def converted(config: Any, name: str, weights: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    kind = config.model_type
    if "linear_attn" in name and ".norm." not in name:
        weights = tiled(config, name.split(".")[4], weights.squeeze())
    elif name.endswith("norm.weight") and "linear_attn" not in name and kind.startswith(("gemma3", "qwen3_5")):
        weights = weights + 1
    if kind == "gemma3_text" and "q_norm" in name:
        # GGUF has no key for query_pre_attn_scalar.
        weights = weights * (config.head_dim / config.query_pre_attn_scalar) ** 0.5
    if kind in ("llama", "mixtral") and name.endswith(("q_proj.weight", "k_proj.weight")):
        heads = config.num_attention_heads if "q_proj" in name else config.num_key_value_heads
        weights = weights.reshape(heads, 2, -1, weights.shape[1]).transpose(1, 2).reshape(weights.shape)
    if name.endswith("experts.gate_up_proj"):
        for part, half in zip(["gate_proj", "up_proj"], weights.chunk(2, dim=1)):
            yield name.replace("gate_up_proj", part) + ".weight", half
    elif name.endswith("experts.down_proj"):
        yield name + ".weight", weights
    else:
        name = name.replace("dt_bias", "dt_proj.bias").replace("e_score_correction_bias", "e_score_correction.bias")
        yield name, -weights.exp() if name.endswith("A_log") else weights.squeeze()


def write(directory: pathlib.Path, path: pathlib.Path) -> None:
    whole = AutoConfig.from_pretrained(directory)
    config = whole.get_text_config()
    model = (AutoModelForCausalLM if config is whole else AutoModelForImageTextToText).from_pretrained(directory)
    architecture = ARCHITECTURES[config.model_type]
    prefix, names = gguf.MODEL_ARCH_NAMES[architecture], gguf.TensorNameMap(architecture, config.num_hidden_layers)
    writer = gguf.GGUFWriter(path, prefix)
    writer.add_tokenizer_model("none")
    for key, value in keys(config).items():
        kind = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
        writer.add_key_value(f"{prefix}.{key}", value, kind)
    for stored, weights in model.state_dict().items():
        if "vis" in stored or "projector" in stored or ("lm_head" in stored and whole.tie_word_embeddings):
            continue
        for name, tensor in converted(config, stored.replace("language_model.", ""), weights):
            writer.add_tensor(names.get_name(name, try_suffixes=(".weight", ".bias")), tensor.contiguous().numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


if __name__ == "__main__":
    (HERE / "converted").mkdir(exist_ok=True)
    for model_name in sys.argv[1:] or KEPT:
        write(HERE / model_name, HERE / "converted" / f"{model_name}.gguf")
