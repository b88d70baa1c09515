"""Writes `quantized/auto-round-NAME`: tiny random models as auto-round exports them, in each of its 4-bit packings.

`dequantized.json` has the SHA-256 of each weight as auto-round's inference code restores it, and `golden.jsonl` the
answers of transformers with those weights. Needs torch, transformers and auto-round.
"""

from __future__ import annotations

import hashlib
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any, NamedTuple

import make_tiny
import torch
from auto_round import AutoRound
from auto_round.export.export_to_awq.utils import dequantize_gemm
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM, AutoRoundConfig, AutoTokenizer

DATA = Path(__file__).parent
LENGTHS = (5, 40)
GROUP_SIZE = 32
COMMON = {**make_tiny.COMMON, "hidden_size": 64, "num_hidden_layers": 1, "num_key_value_heads": 2, "head_dim": 16}
EXPERTS = {"num_local_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}


class Fixture(NamedTuple):
    family: str
    export_format: str
    is_symmetric: bool
    layer_config: dict[str, Any]


FIXTURES = {
    # Symmetric weights use all 16 codes, so half of the scales are negative.
    "gptq": Fixture("qwen3_moe", "auto_round", True, {"o_proj": {"bits": 16}, "[qkv]_proj": {"group_size": 16}}),
    "awq": Fixture("llama", "auto_round:auto_awq", False, {"model.layers.0.self_attn.k_proj": {"bits": 16}}),
    "zeros": Fixture("llama", "auto_round:gptqmodel", False, {"up_proj": {"group_size": -1}}),
}


def random_model(fixture: Fixture) -> Any:
    settings = {**COMMON, "tie_word_embeddings": False, **(EXPERTS if "moe" in fixture.family else {})}
    config = AutoConfig.for_model(fixture.family, **settings)
    model = AutoModelForCausalLM.from_config(config, attn_implementation="eager").bfloat16()
    for name, tensor in sorted(model.state_dict().items()):
        is_norm = "norm" in name
        tensor.copy_(torch.normal(float(is_norm), 0.1 if is_norm else make_tiny.SCALE, tensor.shape))
    return model.eval()


def export(fixture: Fixture, plain: Any, scratch: Path) -> Path:
    """Returns the folder of the export."""
    plain.save_pretrained(scratch / "plain", save_original_format=False)
    # Rounding without tuning reads no text, so any tokenizer will do.
    tokenizer = AutoTokenizer.from_pretrained(DATA / "embedding-qwen3")
    scheme = {
        "bits": 4,
        "group_size": GROUP_SIZE,
        "sym": fixture.is_symmetric,
        "layer_config": dict(fixture.layer_config),
    }
    model = AutoModelForCausalLM.from_pretrained(scratch / "plain")
    rounder = AutoRound(model, tokenizer, iters=0, disable_opt_rtn=True, device_map="cpu", **scheme)
    rounder.quantize_and_save(str(scratch / "export"), format=fixture.export_format)
    return next((scratch / "export").rglob("config.json")).parent


def dequantized(folder: Path) -> dict[str, Tensor]:
    """What each quantised layer gives for the identity matrix."""
    backend = AutoRoundConfig(backend="torch")
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, quantization_config=backend)
    weights = {}
    for name, layer in model.named_modules():
        if hasattr(layer, "qweight"):
            width = getattr(layer, "infeatures", None) or layer.in_features
            layer.bias = None
            weights[f"{name}.weight"] = layer.float()(torch.eye(width)).T.contiguous()
    return weights


def dequantized_awq(stored: dict[str, Tensor]) -> dict[str, Tensor]:
    """transformers would need another package's kernels for this packing."""
    weights = {}
    for name in (key.removesuffix(".qweight") for key in stored if key.endswith(".qweight")):
        codes, zeros, scales = (stored[f"{name}.{part}"] for part in ("qweight", "qzeros", "scales"))
        weights[f"{name}.weight"] = dequantize_gemm(codes, zeros, scales.float(), 4, GROUP_SIZE).T.contiguous()
    return weights


def restored(plain: Any, weights: dict[str, Tensor]) -> Any:
    """The model in f32 with these weights. transformers stacks a layer's experts, and fuses gate and up projections."""
    model = AutoModelForCausalLM.from_config(plain.config, attn_implementation="eager", dtype=torch.float32)
    model.load_state_dict(plain.state_dict())
    state = model.state_dict()
    for key, weight in weights.items():
        if key in state:
            state[key].copy_(weight)
            continue
        experts, index, projection, _ = key.rsplit(".", 3)
        if projection == "down_proj":
            state[f"{experts}.down_proj"][int(index)].copy_(weight)
        else:
            state[f"{experts}.gate_up_proj"][int(index)].chunk(2)[projection == "up_proj"].copy_(weight)
    return model.eval()


def write(name: str, seed: int, scratch: Path) -> bool:
    """False where a near tie decides an answer."""
    torch.manual_seed(seed)
    model = random_model(FIXTURES[name])
    exported = export(FIXTURES[name], model, scratch)
    stored = {key: tensor for file in exported.glob("*.safetensors") for key, tensor in load_file(file).items()}
    weights = dequantized_awq(stored) if name == "awq" else dequantized(exported)
    assert len(weights) == sum(key.endswith(".qweight") for key in stored)
    model = restored(model, weights)
    rows = [make_tiny.answer(model, length, seed) for length in LENGTHS]
    if not all(rows):
        return False
    folder = DATA / "quantized" / f"auto-round-{name}"
    folder.mkdir(exist_ok=True)
    # A CPU without bf16 exports the other weights in f32.
    stored = {key: tensor.bfloat16() if key.endswith(".weight") else tensor for key, tensor in stored.items()}
    save_file(stored, folder / "model.safetensors")
    shutil.copy(exported / "config.json", folder)
    (folder / "golden.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    # Adding zero makes a negative zero positive.
    digests = {key: hashlib.sha256((tensor + 0.0).numpy().tobytes()).hexdigest() for key, tensor in weights.items()}
    (folder / "dequantized.json").write_text(json.dumps(digests, indent=2, sort_keys=True) + "\n")
    return True


def main() -> None:
    torch.set_grad_enabled(False)
    for name in sys.argv[1:] or FIXTURES:
        for seed in range(1, 100):
            with tempfile.TemporaryDirectory() as scratch:
                if write(name, seed, Path(scratch)):
                    print(name, "seed", seed)
                    break


if __name__ == "__main__":
    main()
