"""Writes `fp8-kv.jsonl`: transformers' greedy answers for `tiny-llama-gqa-tied` when its KV cache rounds to FP8.

The prompts are those of the model's `golden.jsonl`. Needs transformers and torch.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM, DynamicCache

MODEL = Path(__file__).parent / "tiny-llama-gqa-tied"


class Fp8Cache(DynamicCache):
    def update(self, keys: torch.Tensor, values: torch.Tensor, *more: Any, **named: Any) -> Any:
        keys, values = (part.clamp(-448, 448).to(torch.float8_e4m3fn).float() for part in (keys, values))
        return super().update(keys, values, *more, **named)


def answer(model: Any, golden: dict[str, Any]) -> dict[str, Any]:
    cache = Fp8Cache()
    output: list[int] = []
    for _ in golden["output_ids"]:
        new = output[-1:] or golden["prompt_ids"]
        output.append(int(model(torch.tensor([new]), past_key_values=cache).logits[0, -1].argmax()))
    return {"prompt_ids": golden["prompt_ids"], "output_ids": output}


def main() -> None:
    torch.set_grad_enabled(False)
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, attn_implementation="eager")
    rows = [answer(model, json.loads(line)) for line in (MODEL / "golden.jsonl").read_text().splitlines()]
    MODEL.with_name("fp8-kv.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


if __name__ == "__main__":
    main()
