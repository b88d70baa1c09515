"""Makes random LoRA adapters for tiny models of several families, and PEFT's logits with each, in f32.

usage: make_lora.py        (needs peft, transformers and torch; the tests do not)
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText

HERE = Path(__file__).parent
PROMPT = [3 + 37 * i % 290 for i in range(40)]
MLP = ["gate_proj", "up_proj", "down_proj"]
ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
ADAPTERS: dict[str, dict[str, Any]] = {
    "tiny-gpt2": {"target_modules": "all-linear", "fan_in_fan_out": True, "alpha_pattern": {"attn.c_proj": 1}},
    "tiny-phi3": {"target_modules": "all-linear", "rank_pattern": {r"^model\.layers\.[02]\..*qkv_proj": 5}},
    "tiny-qwen2": {"target_modules": ["k_proj", "up_proj"], "layers_to_transform": [0, 2], "use_rslora": True},
    "tiny-gemma3-multimodal": {"target_modules": r".*language_model.*_proj"},
    "tiny-gemma4-edge": {"target_modules": "all-linear"},
    "tiny-gemma4-moe-multimodal": {"target_modules": r".*\.(self_attn|mlp)\..*_proj"},
    "tiny-deepseek-v3": {"target_modules": ["q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "o_proj"]},
    "tiny-deepseek-v32": {"target_modules": ["q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "o_proj"]},
    "tiny-deepseek-v4": {"target_modules": r".*\.(self_attn\.(q_a|q_b|kv|o_b)|shared_experts\.(gate|up|down))_proj"},
    "tiny-qwen3-5": {"target_modules": "all-linear"},
    "tiny-qwen3-next": {"target_modules": ["in_proj_qkvz", "in_proj_ba", "out_proj", *ATTENTION]},
    "tiny-nemotron-h": {"target_modules": r".*\.((in|[qkvo]|fc._latent)_proj|(shared_experts|mixer)\.(up|down)_proj)"},
    "tiny-llama4": {"target_modules": ATTENTION + MLP},
}


def make(name: str, options: dict[str, Any]) -> None:
    torch.manual_seed(1)
    loader: Any = AutoModelForImageTextToText if name.endswith("multimodal") else AutoModelForCausalLM
    base = loader.from_pretrained(HERE / name, dtype=torch.float32)
    model = get_peft_model(base, LoraConfig(r=2, lora_alpha=3, **options)).eval()
    folder = HERE / "lora" / name
    with torch.no_grad():
        for key, weights in sorted(model.named_parameters()):
            if "lora_" in key:
                weights.normal_(0, 0.15)
        logits = model(input_ids=torch.tensor([PROMPT]), use_cache=False).logits[0, -1]
    model.peft_config["default"].base_model_name_or_path = name
    model.save_pretrained(str(folder), save_embedding_layers=False)
    (folder / "README.md").unlink()
    golden = {"prompt_ids": PROMPT, "logits_first": [round(float(x), 5) for x in logits]}
    (folder / "golden.json").write_text(json.dumps(golden) + "\n")


if __name__ == "__main__":
    for each in ADAPTERS.items():
        make(*each)
