"""Every family on the null device as an H100 and an L4: what a step launches, waits for and allocates."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from counts import engine
from mock_driver import DATA, families, program
from null_device import LLAMA_8B, MEMORY_BYTES, cluster, environment, sparse_llama

# Bounds of a decode step. LibTorch's sort, which experts use, has more kernels for 64 rows than for one.
LAUNCHES_PER_LAYER_MAX = 90
# Sparse layers and hyper-connections have more operations.
SPARSE_LAUNCHES_PER_LAYER_MAX = 300
LAUNCH_GROWTH_MAX = 1.5
HOST_CALLS_MAX = 9
# What the allocator may add after the warm-up: one segment for small tensors.
GROWTH_BYTES_MAX = 2 << 20


def layers_and_dtype(model: Path) -> tuple[int, str]:
    """The paged kernel needs heads of a multiple of 16 bytes. Published models have them, and some tiny ones in f32."""
    config = json.loads((model / "config.json").read_text())
    config = config.get("text_config", config)
    if "n_layer" in config:
        return config["n_layer"], "bf16"
    head_dim = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
    types = config.get("layers_block_type") or config.get("hybrid_override_pattern")
    layers = config.get("num_hidden_layers") or len(types)
    return layers, "f32" if head_dim % 8 and "kv_lora_rank" not in config else "bf16"


class Families(unittest.TestCase):
    def bounded_steps(self, card: str, dtype: str) -> None:
        with engine(card, f"--kv-blocks=256 --dtype={dtype}") as running:
            for model in families():
                layers, own_dtype = layers_and_dtype(model)
                if own_dtype != dtype:
                    continue
                running.open(model)
                warm_bytes, note = running.peak_bytes, f"{model.name} on an {card}"
                few, more = (running.step((1, 150, 60), (decodes, 1, 40)) for decodes in (8, 63))
                self.assertTrue(0 < more.launches <= LAUNCH_GROWTH_MAX * few.launches, note)
                # With very few rows, experts need no sort and take other kernels.
                one, some, many = (running.decode(rows) for rows in (1, 8, 64))
                self.assertLessEqual(many.launches, LAUNCH_GROWTH_MAX * some.launches, note)
                is_sparse = any(
                    field in (model / "config.json").read_text() for field in ["index_topk", "indexer_budget"]
                )
                per_layer = SPARSE_LAUNCHES_PER_LAYER_MAX if is_sparse else LAUNCHES_PER_LAYER_MAX
                self.assertLessEqual(many.launches, per_layer * layers, note)
                for step in (one, many):
                    self.assertLessEqual(step.host_calls, HOST_CALLS_MAX, note)
                    self.assertEqual((step.blocking_uploads, step.blocking_copies), (0, 1), note)
                self.assertLessEqual(many.peak_bytes - warm_bytes, GROWTH_BYTES_MAX, note)

    def test_every_family_steps_within_bounds(self) -> None:
        for card, dtype in itertools.product(MEMORY_BYTES, ["bf16", "f32"]):
            with self.subTest(card=card, dtype=dtype):
                self.bounded_steps(card, dtype)

    def test_experts_and_recurrent_layers_serve_on_an_l4(self) -> None:
        flags = "--prefill=1 --decode=1 --route=split --device=cuda:0,cuda:1 --kv-blocks=64 --speculative-tokens=0"
        with cluster("L4", DATA / "tiny-qwen3-5-moe-multimodal", flags) as running:
            self.assertEqual(running.complete(list(range(10, 240)), 8)["completion_tokens"], 8)


class Llama8b(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_the_measured_pool_fills_the_share_and_the_worst_steps_stay_inside_it(self) -> None:
        # Four layers, so that the host has room for the pool's copy. A block has 256 KiB.
        sparse_llama(self.folder, LLAMA_8B | {"num_hidden_layers": 4})
        for card, share, tokens, rows in [("L4", 0.4, 2048, 256), ("H100", 0.15, 8192, 1024)]:
            flags = f"--gpu-memory-utilization={share} --step-tokens={tokens} --max-num-seqs={rows} --kv-host-size=8GiB"
            with self.subTest(card), engine(card, flags) as running:
                pool_tokens = running.open(self.folder)
                context = min(131072, pool_tokens - 16 * rows)
                running.step((rows - 1, 1, 8), (1, tokens, context - tokens))
                running.step((rows - 1, 1, 8), (1, 1, context - 1))
                running.step((tokens // 64, 64, 0))
                peak = running.decode(rows, 8).peak_bytes
                # The null device's context takes 600 MiB of the 1 GiB that is left for it.
                spare_mib = (share * MEMORY_BYTES[card] - peak) / 2**20
                print(f"{card}: {pool_tokens} tokens of KV, {spare_mib:.0f} MiB of the share unused")
                self.assertTrue(0 <= spare_mib < 1024, spare_mib)

    def test_gpu_check_times_steps_and_writes_a_report(self) -> None:
        report = self.folder / "report.json"
        command = [program("millctl"), "gpu-check", "--no-check", "--layers=2", f"--report={report}"]
        subprocess.run(command, env=os.environ | environment("L4", self.folder), check=True, stdout=subprocess.DEVNULL)
        written = json.loads(report.read_text())
        self.assertEqual((written["device"]["name"], written["speed"]["layers"]), ("Null device (L4)", 2))
        shapes = {
            (step["prefill_chunk"], step["decodes"], step["decode_context"]) for step in written["steps"] if step["ms"]
        }
        self.assertLessEqual({(8192, 0, 0), (0, 128, 256), (0, 32, 4096), (256, 16, 4096)}, shapes)
        timed = [step["path"] for step in written["fast_paths"]["steps"] if step["ms"] and step["fallback_ms"]]
        self.assertLessEqual({"kernels", "graphs"}, set(timed))
        self.assertEqual({timed.count(path) for path in timed}, {4})
        self.assertEqual(len({"flash", "paged-flash"} & set(timed)), 1)
        self.assertIn("packed-matmul", written["fast_paths"]["not_timed"])
        self.assertEqual((written["agents"]["layers"], written["agents"]["context"]), (2, 100_000))
        self.assertEqual(sum(key.endswith("_ms") and ms > 0 for key, ms in written["agents"].items()), 6)

    def test_step_limits_follow_the_card(self) -> None:
        flags = "--prefill=0 --decode=1 --device=cuda:0 --kv-host-size=1GiB"
        for card, tokens, rows in [("L4", 2048, 256), ("H100", 8192, 1024)]:
            with self.subTest(card), cluster(card, DATA / "tiny-llama-heads-128", flags) as running:
                self.assertIn(f"step_tokens={tokens + 2048} sequences={rows}", running.log("decode-1"))
