"""Golden ids through the stand-ins for vLLM's kernels, kernels/tests/cuda/vllm.cpp, on the mock driver."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from mock_driver import DATA, ROOT, cluster, goldens, vllm_kernels
from null_device import CUDA

GPT_OSS = DATA / "quantized/mxfp4-gpt-oss"
MARLIN_MOE = {"moe_wna16_marlin_gemm", "moe_align_block_size"}


class VllmMock(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        subprocess.run([ROOT / "kernels/tests/cuda/build-vllm", CUDA / "../include", self.folder], check=True)

    def serve(self, model: Path, flags: str = "", fault: str | None = None, **env: str) -> tuple[set[str], str]:
        """Checks the golden ids. Returns the operators that computed them, and the node's log."""
        calls = self.folder / "calls"
        env = {"MILLRACE_VLLM_KERNELS": str(self.folder), "MOCK_VLLM_CALLS": str(calls)} | env
        with mock.patch.dict(os.environ, env), cluster(model) as running:
            check = "" if fault else "--skip-fast-path-check"
            running.start("decode", f"--kv-blocks 64 --max-num-batched-tokens 48 {check} {flags}", fault)
            running.wait_until_ready()
            calls.write_text("")
            running.check(goldens(model))
            return set(calls.read_text().split()), running.log("decode")

    def test_every_operator_gives_the_golden_ids(self) -> None:
        in_place = MARLIN_MOE | {"fwd", "topk_softmax", "moe_sum"}
        cases = [
            (GPT_OSS, "--tensor-parallel-size 2 --enable-expert-parallel", in_place),
            (GPT_OSS, "--disable-fast-paths fused-moe,paged-flash", MARLIN_MOE),
            (DATA / "quantized/fp8-block-deepseek", "", {"fwd", "topk_sigmoid", "moe_unpermute"}),
            (DATA / "tiny-gpt-oss", "", {"fwd", "moe_unpermute"}),
            (DATA / "tiny-llama4", "", {"topk_sigmoid"}),
            (DATA / "tiny-gemma3-softcap", "", {"fwd"}),
            (DATA / "tiny-deepseek-v3", "", {"fwd", "grouped_topk"}),
            (DATA / "quantized/modelopt-nvfp4-moe", "", in_place),
            (DATA / "quantized/gptq-act-order", "", {"marlin_gemm"}),
            (DATA / "quantized/compressed-fp8-channel", "", {"marlin_gemm"}),
        ]
        for model, flags, operators in cases:
            with self.subTest(model=model.name, flags=flags):
                self.assertLessEqual(operators, self.serve(model, flags)[0])

    def test_the_remains_of_a_state_in_an_uploaded_block_do_not_reach_attention(self) -> None:
        node = "--kv-blocks 6 --max-num-seqs 2 --skip-fast-path-check --speculative-tokens 0"
        # The pipeline's first stage has no KV.
        for flags, split in [("", ""), ("--kv-cache-dtype fp8", "--pipeline-parallel-size 2")]:
            with self.subTest(flags), vllm_kernels(), cluster(DATA / "tiny-qwen3-5", "split", "bf16", flags) as running:
                running.start("prefill", node)
                running.start("decode", f"{node} {split}")
                running.wait_until_ready()
                # Logits that are not finite would fail a request.
                for tokens in (5, 70, 35, 5, 90, 66, 7, 40):
                    prompt = random.Random(tokens).choices(range(3, 300), k=tokens)
                    self.assertEqual(client.complete(running.url, prompt, 3)["usage"]["completion_tokens"], 3)

    def test_another_schema_leaves_flash_attention_2(self) -> None:
        used, log = self.serve(DATA / "tiny-gpt-oss", MOCK_VLLM_SCHEMA="fwd")
        self.assertEqual(used & {"fwd", "varlen_fwd"}, {"varlen_fwd"})
        self.assertIn("the schema of _vllm_fa3_C::fwd is", log)

    def test_without_the_libraries_the_node_serves_and_says_so(self) -> None:
        used, log = self.serve(GPT_OSS, MILLRACE_VLLM_KERNELS=str(self.folder / "none"))
        self.assertEqual(used, set())
        self.assertIn("run `make setup-cuda`", log)

    def test_the_startup_check_finds_faults_that_only_large_steps_have(self) -> None:
        faults = [
            (None, GPT_OSS, set()),
            ("marlin-above-256-rows", DATA / "quantized/gptq-act-order", {"marlin"}),
            ("tables-from-row-9", DATA / "tiny-llama-gqa-tied", {"paged-flash"}),
            ("one-split", DATA / "tiny-llama-gqa-tied", {"paged-flash"}),
            ("experts-above-2048-tokens", GPT_OSS, {"marlin-moe"}),
        ]
        for fault, model, paths in faults:
            kernels = mock.patch.dict(os.environ, MILLRACE_VLLM_KERNELS=str(self.folder))
            with self.subTest(fault), kernels, cluster(model) as running:
                running.start("decode", "--kv-blocks 256 --max-num-batched-tokens 2304", fault)
                running.wait_until_ready()
                [gpu] = [node["gpu"] for node in running.query("nodes list")["nodes"]]
                self.assertEqual({failed["name"] for failed in gpu["failed_fast_paths"]}, paths)

    def test_the_startup_check_turns_a_wrong_kernel_off(self) -> None:
        used, log = self.serve(GPT_OSS, fault="moe_wna16_marlin_gemm")
        self.assertEqual(used & {"fwd", "moe_wna16_marlin_gemm"}, {"fwd"})
        self.assertIn("a fast path failed its check", log)

    def test_attention_on_an_fp8_cache_passes_the_startup_check_unless_it_is_wrong(self) -> None:
        for fault, failed in [(None, 0), ("fwd", 1)]:
            kernels = mock.patch.dict(os.environ, MILLRACE_VLLM_KERNELS=str(self.folder))
            with kernels, cluster(DATA / "tiny-llama-gqa-tied", dtype="bf16", flags="--kv-cache-dtype fp8") as running:
                running.start("decode", "--kv-blocks 64 --max-num-batched-tokens 16", fault)
                running.wait_until_ready()
                [gpu] = [node["gpu"] for node in running.query("nodes list")["nodes"]]
                self.assertEqual("paged-flash" in gpu["fast_paths"], not fault)
                self.assertEqual(len(gpu["failed_fast_paths"]), failed)
