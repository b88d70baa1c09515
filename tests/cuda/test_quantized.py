"""Quantised weights stay quantised on the null device, and LibTorch's operators accept them.

No number is computed. With LARGE=1, gpt-oss-20b and Llama 70B have all of their layers.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

import counts
import sparse_quantized
from null_device import cluster
from test_null_device import LLAMA_70B, PROMPT, of_kind

GIB = 1 << 30
GPT_OSS_20B = {
    "model_type": "gpt_oss",
    "vocab_size": 201088,
    "hidden_size": 2880,
    "intermediate_size": 2880,
    "num_hidden_layers": 24 if os.environ.get("LARGE") else 2,
    "num_attention_heads": 64,
    "num_key_value_heads": 8,
    "head_dim": 64,
    "num_local_experts": 32,
    "num_experts_per_tok": 4,
    "sliding_window": 128,
    "max_position_embeddings": 131072,
    "tie_word_embeddings": False,
    "eos_token_id": 200002,
}
SMALL_LLAMA = LLAMA_70B | {"vocab_size": 512, "hidden_size": 1024, "intermediate_size": 2048, "eos_token_id": 1}
SMALL_LLAMA |= {"num_hidden_layers": 2, "num_attention_heads": 8, "max_position_embeddings": 4096}


def shown(model: Path, card: str, tensor_size: int) -> Any:
    """The row of `millctl model show` for this tensor-parallel size."""
    command = [f"{os.environ['MILLRACE_BIN']}/millctl", "model", "show", str(model), f"--device={card}", "-o", "json"]
    layouts = json.loads(subprocess.run(command, check=True, capture_output=True).stdout)["device"]["layouts"]
    return next(row for row in layouts if row["gpus"] == row["tensor_parallel_size"] == tensor_size)


class Quantized(unittest.TestCase):
    def folder(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def fits(self, model: Path, file_bytes: int, card: str, ranks: int) -> None:
        """A node serves, with about the weights that `model show` predicts."""
        flags = f"--prefill=0 --decode=1 --device=cuda:0 --tensor-parallel-size={ranks} --kv-blocks=512"
        running = self.enterContext(cluster(card, model, f"{flags} --speculative-tokens=0 --wait=1800"))
        self.assertEqual(running.complete(PROMPT, 4)["completion_tokens"], 4)
        calls, predicted = running.calls(), shown(model, card, ranks)
        self.assertEqual(sorted(calls), list(range(ranks)))
        peaks = [max(map(int, of_kind(calls[device], "used"))) for device in range(ranks)]
        print(f"{card}: file {file_bytes / GIB:.1f} GiB; predicted {predicted}; peak GiB", [p / GIB for p in peaks])
        for own in calls.values():
            self.assertEqual(of_kind(own, "refused") + of_kind(own, "out-of-memory"), [])
        self.assertLess(predicted["weight_bytes"], 1.01 * file_bytes)
        # The rest is the context, 8,192 tokens of KV and a step.
        self.assertLess(predicted["weight_bytes"], max(peaks))
        self.assertLess(max(peaks), predicted["weight_bytes"] + 5 * GIB)

    def test_gpt_oss_20b_fits_an_l4(self) -> None:
        model = self.folder()
        self.fits(model, sparse_quantized.gpt_oss(model, GPT_OSS_20B), "L4", 1)

    def test_llama_70b_in_fp8_fits_two_h100s(self) -> None:
        model = self.folder()
        self.fits(model, sparse_quantized.llama(model, LLAMA_70B, "fp8"), "H100", 2)

    def test_model_show_says_that_the_whole_models_fit_also_without_their_weights(self) -> None:
        gpt_oss, llama = self.folder(), self.folder()
        sparse_quantized.gpt_oss(gpt_oss, GPT_OSS_20B | {"num_hidden_layers": 24})
        sparse_quantized.llama(llama, LLAMA_70B | {"num_hidden_layers": 80}, "fp8")
        for model, card, ranks, gib in [(gpt_oss, "L4", 1, 12.8), (llama, "H100", 2, 35.8)]:
            row = shown(model, card, ranks)
            self.assertAlmostEqual(row["weight_bytes"] / GIB, gib, delta=0.1)
            self.assertGreater(row["kv_tokens"], 65536)
            (model / "model.safetensors").unlink()
            self.assertEqual(shown(model, card, ranks), row)

    def test_each_format_reaches_its_operator_and_never_waits_for_the_device(self) -> None:
        # A kernel of each path, in decode and in prefill.
        own, fp8, int4 = ("packed_matvec", "dequantize"), ("quantize_fp8",) * 2, ("tinygemm",) * 2
        for card, eight_bits in [("H100", fp8), ("L4", own)]:
            with counts.engine(card, "--kv-blocks=512 --enforce-eager --disable-fast-paths=marlin") as engine:
                for form, kernels in {"fp8": eight_bits, "fp8-block": eight_bits, "awq": int4, "nvfp4": own}.items():
                    model = self.folder()
                    sparse_quantized.llama(model, SMALL_LLAMA, form)
                    engine.open(model)
                    for step, kernel in zip([engine.decode(3), engine.step((1, 301, 0))], kernels):
                        launched = [name for name in of_kind(step.calls, "launch") if kernel in name]
                        self.assertGreaterEqual(len(launched), 5, f"{form} on {card}: {kernel}")
                        self.assertLessEqual(step.of("download"), 1)

    def test_no_format_uses_the_default_stream(self) -> None:
        for card, flags in [(card, flags) for card in ("H100", "L4") for flags in ("", "--disable-fast-paths=marlin")]:
            with counts.engine(card, f"--kv-blocks=512 --max-num-seqs=4 {flags}") as engine:
                for form in sparse_quantized.FORMATS:
                    model = self.folder()
                    sparse_quantized.llama(model, SMALL_LLAMA, form)
                    engine.open(model)
                    steps = [engine.decode(3), engine.step((1, 200, 0))]
                    self.assertEqual([step.of("default-stream") for step in steps], [0, 0], f"{form} on {card} {flags}")
                    self.assertEqual(steps[0].of("graph"), 1, f"{form} on {card} {flags}")

    def test_experts_are_not_read_back_at_any_batch_size(self) -> None:
        with counts.engine("L4", "--max-num-seqs=256 --enforce-eager") as engine:
            for model in ["quantized/mxfp4-gpt-oss", "tiny-qwen3-moe"]:
                engine.open(Path(__file__).parent / "../data" / model)
                one, some, many = (engine.decode(batch) for batch in (1, 64, 256))
                self.assertEqual([step.of("download") for step in (one, some, many)], [1, 1, 1], model)
                self.assertLessEqual(many.launches, some.launches + 4, model)
