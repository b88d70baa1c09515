"""Trains a LoRA adapter with TRL's GRPO on a CPU, with Millrace as the rollout server. See docs/training.md."""

from __future__ import annotations

import argparse

from datasets import Dataset
from peft import LoraConfig
from trl import GRPOConfig, GRPOTrainer

PROMPTS = ["The answer is", "My favourite is", "It happened in", "Write something:", "The next one is", "She counted"]


def share_of_digits(completions: list[str], **_: object) -> list[float]:
    """A reward that a small model learns in a few steps."""
    return [sum(character.isdigit() for character in text) / max(len(text), 1) for text in completions]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="the model that is served")
    parser.add_argument("--url", default="http://127.0.0.1:8000")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--output", default="digits", help="the adapter's directory, which the server must see")
    args = parser.parse_args()

    config = GRPOConfig(
        output_dir=args.output,
        use_vllm=True,
        vllm_mode="server",
        vllm_server_base_url=args.url,
        temperature=0.7,
        num_generations=8,
        per_device_train_batch_size=24,
        max_completion_length=6,
        learning_rate=2e-3,
        max_steps=args.steps,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        model_init_kwargs={"dtype": "float32"},
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    trainer = GRPOTrainer(
        model=args.model,
        args=config,
        reward_funcs=share_of_digits,
        train_dataset=Dataset.from_dict({"prompt": PROMPTS}),
        peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    trainer.train()
    trainer.save_model()
    trainer.save_state()


if __name__ == "__main__":
    main()
