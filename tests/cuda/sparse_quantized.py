"""Quantised checkpoints of published shapes, as sparse files of zeros."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any, Dict, List, Tuple

# The type and shape of each tensor.
Tensors = Dict[str, Tuple[str, List[int]]]
TYPE_BYTES = {"F32": 4, "I32": 4, "BF16": 2, "F16": 2, "F8_E4M3": 1, "U8": 1}
CHANNELS = {"targets": ["Linear"], "weights": {"num_bits": 8, "type": "float", "strategy": "channel"}}
FORMATS: dict[str, dict[str, Any]] = {
    "fp8": {"quant_method": "compressed-tensors", "format": "float-quantized", "config_groups": {"group_0": CHANNELS}},
    "fp8-block": {"quant_method": "fp8", "weight_block_size": [128, 128]},
    "awq": {"quant_method": "awq", "bits": 4, "group_size": 128},
    "nvfp4": {"quant_method": "modelopt", "quant_algo": "NVFP4"},
}


def projection(form: str, rows: int, columns: int) -> Tensors:
    if form == "fp8":
        return {"weight": ("F8_E4M3", [rows, columns]), "weight_scale": ("BF16", [rows, 1])}
    if form == "fp8-block":
        return {"weight": ("F8_E4M3", [rows, columns]), "weight_scale_inv": ("F32", [-(-rows // 128), columns // 128])}
    if form == "awq":
        zeros, scales = ("I32", [columns // 128, rows // 8]), ("F16", [columns // 128, rows])
        return {"qweight": ("I32", [columns, rows // 8]), "qzeros": zeros, "scales": scales}
    scales = ("F8_E4M3", [rows, columns // 16])
    return {"weight": ("U8", [rows, columns // 2]), "weight_scale": scales, "weight_scale_2": ("F32", [])}


def llama(folder: Path, config: dict[str, Any], form: str) -> int:
    """Writes a Llama in one of FORMATS. Returns the bytes of its weights."""
    hidden, width = config["hidden_size"], config["intermediate_size"]
    kv = hidden // config["num_attention_heads"] * config["num_key_value_heads"]
    shapes = {f"self_attn.{part}_proj": (kv if part in "kv" else hidden, hidden) for part in "qkvo"}
    shapes |= {"mlp.gate_proj": (width, hidden), "mlp.up_proj": (width, hidden), "mlp.down_proj": (hidden, width)}
    layer = {
        f"{name}.{part}": tensor for name, shape in shapes.items() for part, tensor in projection(form, *shape).items()
    }
    return write(folder, config | {"quantization_config": FORMATS[form]}, layer)


def gpt_oss(folder: Path, config: dict[str, Any]) -> int:
    """Writes a gpt-oss with experts in MXFP4. Returns the bytes of its weights."""
    hidden, width, experts = config["hidden_size"], config["intermediate_size"], config["num_local_experts"]
    queries, kv = (config[f"num_{heads}_heads"] * config["head_dim"] for heads in ("attention", "key_value"))
    shapes = {f"self_attn.{part}_proj": [kv if part in "kv" else queries, hidden] for part in "qkv"}
    shapes |= {"self_attn.o_proj": [hidden, queries], "mlp.router": [experts, hidden]}
    layer: Tensors = {"self_attn.sinks": ("BF16", [config["num_attention_heads"]])}
    for name, shape in shapes.items():
        layer |= {f"{name}.weight": ("BF16", shape), f"{name}.bias": ("BF16", shape[:1])}
    for name, rows, columns in [("gate_up", 2 * width, hidden), ("down", hidden, width)]:
        layer[f"mlp.experts.{name}_proj_blocks"] = ("U8", [experts, rows, columns // 32, 16])
        layer[f"mlp.experts.{name}_proj_scales"] = ("U8", [experts, rows, columns // 32])
        layer[f"mlp.experts.{name}_proj_bias"] = ("BF16", [experts, rows])
    return write(folder, config | {"quantization_config": {"quant_method": "mxfp4"}}, layer)


def deepseek(folder: Path, config: dict[str, Any], has_head: bool = False) -> int:
    """Writes a DeepSeek-V3 in blocks of FP8, whose last layer may be an MTP head. Returns the bytes of its weights."""
    hidden, width, experts = config["hidden_size"], config["moe_intermediate_size"], config["n_routed_experts"]
    heads, queries, rank = config["num_attention_heads"], config["q_lora_rank"], config["kv_lora_rank"]
    plain, rotary, value = config["qk_nope_head_dim"], config["qk_rope_head_dim"], config["v_head_dim"]
    attention = {"q_a_proj": (queries, hidden), "q_b_proj": (heads * (plain + rotary), queries)}
    attention |= {"kv_a_proj_with_mqa": (rank + rotary, hidden), "kv_b_proj": (heads * (plain + value), rank)}
    shapes = {f"self_attn.{name}": shape for name, shape in (attention | {"o_proj": (hidden, heads * value)}).items()}
    dense = {f"mlp.{part}_proj": (config["intermediate_size"], hidden) for part in ("gate", "up")}
    dense["mlp.down_proj"] = (hidden, config["intermediate_size"])
    for mlp in ["shared_experts", *(f"experts.{index}" for index in range(experts))]:
        shapes |= {f"mlp.{mlp}.{part}_proj": (width, hidden) for part in ("gate", "up")}
        shapes[f"mlp.{mlp}.down_proj"] = (hidden, width)
    layer: Tensors = {"mlp.gate.weight": ("BF16", [experts, hidden])}
    layer["mlp.gate.e_score_correction_bias"] = ("F32", [experts])
    layer["self_attn.q_a_layernorm.weight"] = ("BF16", [queries])
    layer["self_attn.kv_a_layernorm.weight"] = ("BF16", [rank])
    for name, shape in shapes.items():
        layer |= {f"{name}.{part}": tensor for part, tensor in projection("fp8-block", *shape).items()}
    first = {name: tensor for name, tensor in layer.items() if not name.startswith("mlp.")}
    for name, shape in dense.items():
        first |= {f"{name}.{part}": tensor for part, tensor in projection("fp8-block", *shape).items()}
    firsts = [first] * config["first_k_dense_replace"]
    config = config | {"quantization_config": FORMATS["fp8-block"]}
    if not has_head:
        return write(folder, config, *firsts, layer)
    head = layer | {f"{name}.weight": ("BF16", [hidden]) for name in ("enorm", "hnorm", "shared_head.norm")}
    head["eh_proj.weight"] = ("BF16", [hidden, 2 * hidden])
    layers = config["num_hidden_layers"] - 1
    size = write(folder, config, *firsts, *[layer] * (layers - len(firsts)), head)
    (folder / "config.json").write_text(
        json.dumps(config | {"num_hidden_layers": layers, "num_nextn_predict_layers": 1})
    )
    return size


def write(folder: Path, config: dict[str, Any], *layers: Tensors) -> int:
    """Adds the norms, the embedding and the LM head. The last of `layers` repeats."""
    norm, table = ("BF16", [config["hidden_size"]]), ("BF16", [config["vocab_size"], config["hidden_size"]])
    norms = {"input_layernorm.weight": norm, "post_attention_layernorm.weight": norm}
    tensors = {"model.embed_tokens.weight": table, "lm_head.weight": table, "model.norm.weight": norm}
    for at in range(config["num_hidden_layers"]):
        layer = layers[min(at, len(layers) - 1)] | norms
        tensors |= {f"model.layers.{at}.{name}": tensor for name, tensor in layer.items()}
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
    return size
