"""Writes `quantized/NAME`: tiny random models, packed and unpacked by the code of each format's makers.

`dequantized.json` has the SHA-256 of each weight as that code dequantises it to f32. `golden.jsonl` has the answers of
transformers with those weights. Needs torch, transformers, accelerate, compressed-tensors and nvidia-modelopt,
and autoawq and auto-gptq installed with `--no-deps`.
Arguments name the fixtures to write; without any, all are written.
"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import shutil
import sys
import tempfile
import types
from functools import partial
from pathlib import Path
from typing import Any, Callable, Dict, Tuple

import make_tiny
import torch
from compressed_tensors.compressors import BaseCompressor
from compressed_tensors.quantization import QuantizationArgs, QuantizationScheme
from compressed_tensors.quantization.utils import calculate_qparams, generate_gparam
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM, FineGrainedFP8Config
from transformers.integrations.finegrained_fp8 import Fp8Dequantize, Fp8Quantize
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

# The tensors that stand for a weight in the file, by name, and the weight that they dequantise to.
Packed = Tuple[Dict[str, Tensor], Tensor]
Packer = Callable[[str, Tensor], Packed]
LENGTHS = (5, 40)


def imported(module: str) -> Any:
    """Imports a module without its package's `__init__`, which needs an older transformers."""
    package = module.split(".")[0]
    if package not in sys.modules:
        spec = importlib.util.find_spec(package)
        assert spec and spec.submodule_search_locations, f"{package} is not installed"
        sys.modules[package] = types.ModuleType(package)
        sys.modules[package].__path__ = list(spec.submodule_search_locations)
    return importlib.import_module(module)


def fp8(name: str, weight: Tensor, block: tuple[int, int] | None, scale_fmt: str = "float") -> Packed:
    config = FineGrainedFP8Config(weight_block_size=block, scale_fmt=scale_fmt)
    quantizer = types.SimpleNamespace(quantization_config=config)
    rows, columns = weight.shape[-2:]
    # transformers takes only whole blocks; DeepSeek-V3 has partial ones.
    padded = torch.nn.functional.pad(weight, (0, -columns % block[1], 0, -rows % block[0])) if block else weight
    codes, scales = Fp8Quantize(quantizer)._quantize_one(name, padded).values()
    restored = Fp8Dequantize(quantizer)._dequantize_one(codes, scales, torch.float32)[..., :rows, :columns]
    if block:
        return {name: codes[..., :rows, :columns], f"{name}_scale_inv": scales}, restored
    input_scale = name.replace(".weight", ".input_scale")
    return {name: codes, f"{name}_scale": scales.reshape(()), input_scale: torch.tensor(0.1)}, restored


def mxfp4(name: str, weight: Tensor) -> Packed:
    """Random codes, since transformers quantises only on a GPU."""
    if weight.dim() != 3:
        return {name: weight.bfloat16()}, weight
    experts, columns, rows = weight.shape
    blocks = torch.randint(0, 256, (experts, rows, columns // 32, 16), dtype=torch.uint8)
    scales = torch.randint(121, 124, blocks.shape[:-1], dtype=torch.uint8)
    restored = convert_moe_packed_tensors(blocks, scales, dtype=torch.float32)
    return {f"{name}_blocks": blocks, f"{name}_scales": scales}, restored


def rounded(weight: Tensor, g_idx: Tensor, symmetric: bool) -> tuple[torch.nn.Linear, Tensor, Tensor]:
    """A layer whose weights are on a 4-bit grid, with its scales and zero points `[out, groups]`."""
    groups = [weight[:, g_idx == group] for group in range(int(g_idx.max()) + 1)]
    low, high = (torch.stack([end(group, 1) for group in groups], 1) for end in (torch.amin, torch.amax))
    scales = ((2 * torch.maximum(-low, high) if symmetric else high - low) / 15).half().float()
    zeros = torch.full_like(scales, 8) if symmetric else (-low / scales).round().clamp(1, 15)
    codes = (weight / scales[:, g_idx] + zeros[:, g_idx]).round().clamp(0, 15)
    linear = torch.nn.Linear(weight.shape[1], weight.shape[0], bias=False)
    linear.weight.data = (codes - zeros[:, g_idx]) * scales[:, g_idx]
    return linear, scales, zeros


def beside(name: str, parts: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name.replace(".weight", f".{part}"): tensor for part, tensor in parts.items()}


def awq(name: str, weight: Tensor, size: int) -> Packed:
    linear, scales, zeros = rounded(weight, torch.arange(weight.shape[1]) // size, False)
    gemm = imported("awq.modules.linear.gemm")
    layer = gemm.WQLinear_GEMM.from_linear(linear, 4, size, scales=scales.T, zeros=zeros.T)
    restored = gemm.dequantize_gemm(layer.qweight, layer.qzeros, layer.scales.float(), 4, size)
    return beside(name, layer.state_dict()), restored.T


def gptq(name: str, weight: Tensor, config: dict[str, Any]) -> Packed:
    rows, columns = weight.shape
    # Layers with the same input share their activation order, but no reader may rely on that.
    generator = torch.Generator().manual_seed(columns + ("v_proj" in name))
    order = torch.randperm(columns, generator=generator) if config["desc_act"] else torch.arange(columns)
    g_idx = order // (config["group_size"] if config["group_size"] > 0 else columns)
    qlinear = imported("auto_gptq.nn_modules.qlinear.qlinear_cuda")
    layer = qlinear.QuantLinear(4, config["group_size"], columns, rows, False)
    layer.pack(*rounded(weight, g_idx, config["sym"]), g_idx.int())
    parts = {**layer.state_dict(), "scales": layer.scales.half()}
    if config.get("checkpoint_format") == "gptq_v2":
        # GPTQModel's conversion: one more in each nibble.
        parts["qzeros"] = layer.qzeros + 0x11111111
    return beside(name, parts), layer(torch.eye(columns)).T


def compressed(name: str, weight: Tensor, form: str, settings: dict[str, Any]) -> Packed:
    args = QuantizationArgs(**{key: value for key, value in settings.items() if key != "actorder"})
    scheme = QuantizationScheme(targets=["Linear"], weights=args)
    rows, columns = weight.shape
    sizes = {"tensor": (rows, columns), "channel": (1, columns), "group": (1, args.group_size)}
    height, width = args.block_structure or sizes[args.strategy]
    blocks = weight.reshape(rows // height, height, columns // width, width)
    scale, zero = calculate_qparams(blocks.amin((1, 3)), blocks.amax((1, 3)), args)
    scale = scale.bfloat16().reshape((1,) if args.strategy == "tensor" else scale.shape)
    compressor = BaseCompressor.get_value_from_registry(form)
    state = {"weight": weight, "weight_scale": scale, **({} if args.symmetric else {"weight_zero_point": zero})}
    parts = compressor.compress(state, scheme)
    exact = {**parts, "weight_scale": scale.float()} if parts["weight_scale"].is_floating_point() else parts
    restored = compressor.decompress(exact, scheme)["weight"].float()
    if settings.get("actorder") == "group":
        # Current releases no longer write this form, so the columns are shuffled here.
        helpers = imported("compressed_tensors.compressors.pack_quantized.helpers")
        order = torch.randperm(columns, generator=torch.Generator().manual_seed(columns))
        codes = helpers.unpack_from_int32(parts["weight_packed"], 4, weight.shape)[:, order]
        parts.update(weight_packed=helpers.pack_to_int32(codes, 4), weight_g_idx=(order // width).int())
        restored = restored[:, order]
    return beside(name, parts), restored


def compressed_nvfp4(name: str, weight: Tensor) -> Packed:
    args = QuantizationArgs(**NVFP4, scale_dtype=torch.float8_e4m3fn)
    scheme = QuantizationScheme(targets=["Linear"], weights=args)
    blocks = weight.unflatten(1, (-1, 16))
    whole = generate_gparam(weight.min(), weight.max())
    scale, _ = calculate_qparams(blocks.amin(2), blocks.amax(2), args, global_scale=whole)
    state = {"weight": weight, "weight_scale": scale, "weight_global_scale": whole}
    parts = BaseCompressor.get_value_from_registry("nvfp4-pack-quantized").compress(state, scheme)
    # The steps of `decompress`, which itself rounds to bf16.
    helpers = imported("compressed_tensors.compressors.nvfp4.helpers")
    values = helpers.unpack_fp4_from_uint8(parts["weight_packed"], *weight.shape, dtype=torch.float32)
    forward = imported("compressed_tensors.quantization.lifecycle.forward")
    restored = forward.dequantize(values, parts["weight_scale"].float(), args=args, global_scale=whole)
    return beside(name, {**parts, "input_global_scale": torch.ones(1)}), restored


def modelopt(name: str, weight: Tensor, algorithm: str) -> Packed:
    qtensor = importlib.import_module("modelopt.torch.quantization.qtensor")
    if algorithm == "FP8":
        codes, scale = qtensor.FP8QTensor.quantize(weight)
        parts, restored = {"weight_scale": scale.reshape(())}, codes.dequantize(torch.float32, scale=scale)
    else:
        codes, scale, second = qtensor.NVFP4QTensor.quantize(weight, 16)
        parts = {"weight_scale": scale, "weight_scale_2": second}
        restored = codes.dequantize(torch.float32, scale=scale, double_scale=second, block_sizes={-1: 16})
    return beside(name, {**parts, "weight": codes._quantized_data, "input_scale": torch.tensor(0.1)}), restored


def with_modelopt(algorithm: str, own_file: bool) -> tuple[dict[str, Any], Packer]:
    """A config with a `quantization` field goes to `hf_quant_config.json`."""
    settings = {"quant_algo": algorithm, "kv_cache_quant_algo": "FP8", "exclude_modules": ["lm_head"]}
    config: dict[str, Any]
    if own_file:
        config = {"quantization": {**settings, **({"group_size": 16} if algorithm == "NVFP4" else {})}}
    else:
        scheme = {"dynamic": False, "num_bits": 8, "type": "float"}
        config = {"quant_method": "modelopt", "quant_algo": algorithm, "kv_cache_scheme": scheme, "ignore": ["lm_head"]}
    return {"producer": {"name": "modelopt"}, **config}, partial(modelopt, algorithm=algorithm)


def with_fp8(block: tuple[int, int] | None, **more: str) -> tuple[dict[str, Any], Packer]:
    config = {"quant_method": "fp8", "activation_scheme": "dynamic" if block else "static", "weight_block_size": block}
    return {**config, **more}, partial(fp8, block=block, **more)


def with_gptq(**settings: Any) -> tuple[dict[str, Any], Packer]:
    config = {"quant_method": "gptq", "bits": 4, "group_size": 32, "sym": False, "desc_act": False, **settings}
    return config, partial(gptq, config=config)


def with_compressed(form: str, **settings: Any) -> tuple[dict[str, Any], Packer]:
    groups = {"group_0": {"targets": ["Linear"], "weights": settings}}
    config = {"quant_method": "compressed-tensors", "format": form, "config_groups": groups, "ignore": ["lm_head"]}
    return config, partial(compressed, form=form, settings=settings)


COMMON = {**make_tiny.COMMON, "hidden_size": 64, "num_hidden_layers": 1, "num_key_value_heads": 2, "head_dim": 16}
EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
FAMILIES: dict[str, dict[str, Any]] = {
    "deepseek_v3": {**make_tiny.LATENT, "first_k_dense_replace": 0, "n_group": 1, "topk_group": 1, "head_dim": 8},
    "qwen3_moe": EXPERTS,
    "gpt_oss": {**EXPERTS, "intermediate_size": 32, "rope_parameters": make_tiny.YARN},
}
FLOAT8 = {"num_bits": 8, "type": "float"}
GROUPS = {"num_bits": 4, "strategy": "group", "group_size": 32}
NVFP4: dict[str, Any] = {"num_bits": 4, "type": "float", "strategy": "tensor_group", "group_size": 16}
AWQ = {"quant_method": "awq", "bits": 4, "group_size": 32, "version": "gemm", "zero_point": True}
FIXTURES: dict[str, tuple[str, tuple[dict[str, Any], Packer]]] = {
    "fp8-tensor": ("llama", with_fp8(None)),
    "fp8-block-deepseek": ("deepseek_v3", with_fp8((32, 32))),
    "fp8-block-stacked": ("qwen3_moe", with_fp8((48, 16), scale_fmt="ue8m0")),
    "mxfp4-gpt-oss": ("gpt_oss", ({"quant_method": "mxfp4"}, mxfp4)),
    "awq": ("qwen2", (AWQ, partial(awq, size=32))),
    "gptq-channel": ("phi3", with_gptq(group_size=-1, sym=True)),
    "gptq-act-order": ("llama", with_gptq(desc_act=True)),
    "gptq-v2": ("llama", with_gptq(checkpoint_format="gptq_v2", group_size=64)),
    "compressed-fp8-tensor": ("llama", with_compressed("float-quantized", **FLOAT8, strategy="tensor")),
    "compressed-fp8-channel": ("phi3", with_compressed("float-quantized", **FLOAT8, strategy="channel")),
    "compressed-fp8-block": (
        "llama",
        with_compressed("float-quantized", **FLOAT8, strategy="block", block_structure=[16, 32]),
    ),
    "compressed-int4": ("llama", with_compressed("pack-quantized", **GROUPS, type="int")),
    "compressed-int4-act-order": (
        "phi3",
        with_compressed("pack-quantized", **GROUPS, type="int", symmetric=False, actorder="group"),
    ),
    "compressed-mxfp4": (
        "llama",
        with_compressed("mxfp4-pack-quantized", **GROUPS, type="float", scale_dtype="torch.uint8"),
    ),
    "compressed-nvfp4": ("phi3", (with_compressed("nvfp4-pack-quantized", **NVFP4)[0], compressed_nvfp4)),
    "modelopt-fp8": ("llama", with_modelopt("FP8", own_file=True)),
    "modelopt-nvfp4": ("llama", with_modelopt("NVFP4", own_file=True)),
    "modelopt-nvfp4-moe": ("qwen3_moe", with_modelopt("NVFP4", own_file=False)),
}


def random_model(family: str, folder: Path, stacked: bool) -> dict[str, Tensor]:
    """Saves a model and returns its tensors as they are named on disk."""
    settings = {**COMMON, "tie_word_embeddings": True, **FAMILIES.get(family, {})}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **settings)).float()
    for name, tensor in sorted(model.state_dict().items()):
        norm = "norm" in name
        tensor.copy_(torch.normal(float(norm), 0.1 if norm else make_tiny.SCALE, tensor.shape).bfloat16())
    model.save_pretrained(folder, save_original_format=not stacked)
    return load_file(folder / "model.safetensors")


def write(fixture: str, seed: int, scratch: Path) -> bool:
    """False where a near tie decides an answer."""
    family, (quantization, packer) = FIXTURES[fixture]
    torch.manual_seed(seed)
    plain = random_model(family, scratch, "stacked" in fixture)
    stored, restored = {}, {}
    for name, tensor in plain.items():
        if name.endswith(("proj.weight", "proj_with_mqa.weight", "_proj")):
            parts, restored[name] = packer(name, tensor)
            stored.update({part: tensor.contiguous() for part, tensor in parts.items()})
        else:
            stored[name] = tensor.bfloat16()
    restored = {name: tensor.contiguous() for name, tensor in restored.items()}
    save_file({**plain, **restored}, scratch / "restored")
    (scratch / "restored").replace(scratch / "model.safetensors")
    model = AutoModelForCausalLM.from_pretrained(scratch, dtype=torch.float32, attn_implementation="eager")
    rows = [make_tiny.answer(model.eval(), length, seed) for length in LENGTHS]
    if not all(rows):
        return False
    folder = Path(__file__).parent / "quantized" / fixture
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    save_file(stored, folder / "model.safetensors")
    config = {**json.loads((scratch / "config.json").read_text()), "quantization_config": quantization}
    if "quantization" in quantization:
        (folder / "hf_quant_config.json").write_text(json.dumps(config.pop("quantization_config"), indent=2) + "\n")
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    (folder / "golden.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    digests = {name: digest(tensor) for name, tensor in as_served(family, restored).items()}
    (folder / "dequantized.json").write_text(json.dumps(digests, indent=2, sort_keys=True) + "\n")
    return True


def as_served(family: str, weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Under Millrace's names: a matrix for each expert, and without those whose rows it reorders."""
    served = {}
    for name, tensor in weights.items():
        prefix, _, part = name.rpartition(".")
        if tensor.dim() == 3 and family == "gpt_oss":
            served.update({f"{prefix}.{index}.{part}.weight": one.T for index, one in enumerate(tensor)})
        elif tensor.dim() == 3:
            parts = ["gate_proj", "up_proj"] if part == "gate_up_proj" else [part]
            for part, stack in zip(parts, tensor.chunk(len(parts), 1)):
                served.update({f"{prefix}.{index}.{part}.weight": one for index, one in enumerate(stack)})
        elif not prefix.endswith(("q_b_proj", "kv_a_proj_with_mqa")):
            served[name] = tensor
    return served


def digest(tensor: Tensor) -> str:
    """Adding zero makes a negative zero positive."""
    return hashlib.sha256((tensor + 0.0).contiguous().numpy().tobytes()).hexdigest()


def main() -> None:
    torch.set_grad_enabled(False)
    for fixture in sys.argv[1:] or FIXTURES:
        with tempfile.TemporaryDirectory() as scratch:
            seed = next(seed for seed in range(1, 100) if write(fixture, seed, Path(scratch)))
        print(fixture, "seed", seed)


if __name__ == "__main__":
    main()
