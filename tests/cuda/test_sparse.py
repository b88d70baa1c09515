"""Sparse attention: what an agent's turn launches on the null device, and its tokens and faults on the mock driver."""

from __future__ import annotations

import tempfile
import unittest
from pathlib import Path

import indexed_models
from counts import engine
from mock_driver import DATA, cluster, goldens, vllm_kernels
from test_null_device import of_kind

TURN_TOKENS = 700
LAUNCHES_MAX = 100
V32, GLM, V4 = (DATA / f"tiny-{name}" for name in ("deepseek-v32", "glm-moe-dsa", "deepseek-v4"))
OWN, TOP_K, FLASH = "sparse-attention", "sparse-top-k", "sparse-flash"
UNCHECKED = "--skip-fast-path-check"
# The check runs once for each path, and emulated kernels are slow.
FEW_PATHS = "--disable-fast-paths fused-moe,grouped-gemm"
# LibTorch's allocator rounds, and a longer history has longer block tables.
SLACK_BYTES = 32 << 20


def layer_launches(step):
    """A layer spills its KV once, so the launches from one spill to the next are those of a layer, with its experts."""
    names = of_kind(step.calls, "launch")
    spills = [at for at, name in enumerate(names) if name.startswith("spill")]
    return [after - before for before, after in zip(spills, spills[1:])]


class Launches(unittest.TestCase):
    def turn(self, running, history):
        """The first step uploads the history."""
        running.step((1, TURN_TOKENS, history))
        return running.step((1, TURN_TOKENS, history))

    def constant_turns(self, config, card, attention, flags=""):
        """`attention` is in the name of the kernel that attends."""
        block_tokens = 128 if "compress_ratios" in config else 16
        flags += f" --kv-blocks={163_840 // block_tokens} --step-tokens=1024 --max-num-seqs=2"
        with tempfile.TemporaryDirectory() as folder, engine(card, flags) as running:
            indexed_models.write(Path(folder), config)
            running.open(Path(folder))
            warm_bytes = running.peak_bytes
            short, turn, long = (self.turn(running, history) for history in (10_000, 100_000, 160_000))
            counts = layer_launches(turn)
            print(f"{config['model_type']} on an {card}: {counts} launches a layer")
            self.assertEqual(len(counts), config["num_hidden_layers"] - 1)
            self.assertLess(max(counts), LAUNCHES_MAX)
            self.assertEqual((short.launches, long.launches), (turn.launches, turn.launches))
            for kernel in ("index_scores", "topKPerRowPrefill", attention):
                self.assertTrue(any(kernel in name for name in of_kind(turn.calls, "launch")), kernel)
            self.assertEqual(turn.of("download"), 1)
            # The graphs of the warm-up serve every context.
            for history in (5_000, 70_000):
                running.step((2, 1, history))
                decode = running.step((2, 1, history + 1))
                self.assertEqual((decode.of("graph"), decode.blocking_uploads), (1, 0))
            self.assertLessEqual(running.peak_bytes - warm_bytes, SLACK_BYTES)

    def test_deepseek_v32(self):
        self.constant_turns(indexed_models.DEEPSEEK_V32, "H100", "FlashAttnFwdSm90")

    def test_glm_5(self):
        self.constant_turns(indexed_models.GLM_5, "H100", "FlashAttnFwdSm90")

    def test_deepseek_v4(self):
        self.constant_turns(indexed_models.DEEPSEEK_V4, "H100", "sparse_attend")

    def test_fp8_kv_on_a_card_without_flash_attention_3(self):
        self.constant_turns(indexed_models.GLM_5, "L4", "sparse_attend", "--kv-dtype=fp8")


class Tokens(unittest.TestCase):
    def serve(self, model, flags="", fault=None, dtype="f32", common=""):
        """Checks transformers' tokens in f32. Returns the sparse fast paths in use, and why others failed."""
        with cluster(model, dtype=dtype, flags=common) as running:
            running.start("decode", f"--kv-blocks 64 --max-num-batched-tokens 48 --max-num-seqs 8 {flags}", fault)
            running.wait_until_ready()
            if dtype == "f32":
                running.check(goldens(model))
            [gpu] = [node["gpu"] for node in running.query("nodes list")["nodes"]]
            used = {path for path in gpu["fast_paths"] if path.startswith("sparse")}
            return used, {failed["name"]: failed["reason"] for failed in gpu["failed_fast_paths"]}

    def test_every_family_gives_transformers_tokens_on_our_kernels_alone(self):
        for model in (V32, GLM, V4):
            with self.subTest(model.name):
                self.assertEqual(self.serve(model, UNCHECKED), ({OWN}, {}))

    def test_every_family_gives_them_with_vllms_kernels_and_on_ranks(self):
        cases = [
            (V32, "--tensor-parallel-size 2", {OWN, TOP_K, FLASH}),
            # The second stage begins with a layer that takes the first stage's choice.
            (GLM, "--pipeline-parallel-size 2", {OWN, TOP_K, FLASH}),
            (V4, "--tensor-parallel-size 2", {OWN, TOP_K}),
        ]
        for model, flags, paths in cases:
            with self.subTest(model.name), vllm_kernels():
                self.assertEqual(self.serve(model, f"{flags} {UNCHECKED}"), (paths, {}))

    def test_sound_kernels_pass_the_startup_check_in_bf16_and_with_fp8_kv(self):
        cases = [(V32, "", {OWN, TOP_K, FLASH}), (V4, "--kv-cache-dtype fp8", {OWN, TOP_K})]
        for model, common, paths in cases:
            with self.subTest(model.name), vllm_kernels():
                self.assertEqual(self.serve(model, FEW_PATHS, dtype="bf16", common=common), (paths, {}))

    def test_a_planted_fault_turns_only_its_path_off_and_the_tokens_stay_right(self):
        faults = [
            ("one-index-head-less", GLM, OWN, "the indexer's choice", set()),
            ("top_k_per_row_prefill", V32, TOP_K, "the indexer's choice", {OWN, FLASH}),
            ("fwd", V32, FLASH, "sparse attention", {OWN, TOP_K}),
        ]
        for fault, model, path, reason, left in faults:
            with self.subTest(fault), vllm_kernels():
                used, failed = self.serve(model, f"{FEW_PATHS} --enforce-eager", fault)
                self.assertEqual((used, set(failed)), (left, {path}))
                self.assertIn(reason, failed[path])

    def test_without_the_check_such_a_fault_gives_wrong_tokens(self):
        self.assertRaisesRegex(AssertionError, " gave ", self.serve, GLM, UNCHECKED, "unchosen")
