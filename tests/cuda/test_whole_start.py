"""A GPU node's start with real numbers, on the mock driver and the stand-in for vLLM's kernels."""

from __future__ import annotations

import contextlib
import random
import re
import sys
import tempfile
import unittest
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from mock_driver import DATA, ROOT, MockCluster, check_fixture, cluster, environment, vllm_kernels
from test_mock_driver import gpu_check

SMALL = DATA / "tiny-llama-gqa-tied"
# More than the pool of the measurement holds.
LONGER = '--hf-overrides={"max_position_embeddings":4096}'
STREAMED = "millrace_node_kv_offload_streamed_bytes_total"
SMALL_STEPS = "--kv-blocks 64 --max-num-batched-tokens 16 --max-num-seqs 4"

# For each kernel, a model and flags whose node launches it, and the fast path that it belongs to.
DENSE = ("tiny-llama-gqa-tied", "", "kernels")
SHARDED = ("tiny-llama-gqa-tied", "--tensor-parallel-size 2", "kernels")
LATENT = ("tiny-deepseek-v3", "", "kernels")
MAMBA = ("tiny-nemotron-h", "", "kernels")
DELTA = ("tiny-qwen3-5", "", "kernels")
PACKED = ("quantized/awq", "", "packed-matmul")
STREAMS = ("tiny-deepseek-v4", "", "kernels")
SPARSE = ("tiny-glm-moe-dsa", "", "sparse-attention")
KERNELS = {
    "packed_matvec": PACKED,
    "dequantize": PACKED,
    "quantize_fp8": ("quantized/compressed-fp8-channel", "", "packed-matmul"),
    "sample": DENSE,
    "edit_logits": DENSE,
    "top_logprobs": DENSE,
    "add_norm": DENSE,
    "gated_activation": DENSE,
    "sinkhorn": STREAMS,
    "stream_weights": STREAMS,
    "route_softplus": STREAMS,
    "index_scores": SPARSE,
    "sparse_finish": SPARSE,
    "sparse_attend": SPARSE,
    "sparse_merge": SPARSE,
    "sparse_pool": ("tiny-deepseek-v4", "", "sparse-attention"),
    "sparse_pages": ("tiny-deepseek-v32", "", "sparse-flash"),
    "latent_split": LATENT,
    "latent_rotate": LATENT,
    "expert_matvec": ("tiny-qwen3-moe", "", "kernels"),
    "gather_rows": ("tiny-qwen4-moe-multimodal", "", "kernels"),
    "delta_conv": DELTA,
    "mamba_scan": MAMBA,
    "mamba_norm": MAMBA,
    "delta_rule": DELTA,
    "scatter": LATENT,
    "split": DENSE,
    "gather": DENSE,
    "spill": DENSE,
    "spill_runs": SHARDED,
    "load_runs": SHARDED,
    "load_layer": DENSE,
    "load_layer_runs": ("tiny-gpt-oss", "", "kernels"),
    "attend": DENSE,
    "attend_latent": LATENT,
    "attend_drafts": DENSE,
    "merge": DENSE,
}


def gpu(running: MockCluster) -> Any:
    [node] = running.query("nodes list")["nodes"]
    return node["gpu"]


def failed_paths(running: MockCluster) -> dict[str, str]:
    return {failed["name"]: failed["reason"] for failed in gpu(running)["failed_fast_paths"]}


def first_verdict(running: MockCluster) -> str:
    """The log's first failed path, or what follows the check if there is none."""
    line = re.compile("failed its check and is off.*|KV pools sized")
    return str(running.wait("the check", lambda: line.search(running.log("decode")))[0])


class WholeStart(unittest.TestCase):
    def test_default_settings_check_measure_and_warm_up_in_bf16(self) -> None:
        with vllm_kernels(), cluster(SMALL, dtype="bf16", flags=LONGER) as running:
            running.start("decode", "")
            running.wait_until_ready()
            self.assertEqual(failed_paths(running), {})
            self.assertIn("paged-flash", gpu(running)["fast_paths"])
            self.assertRegex(running.log("decode"), "largest step measured.* context=4096")
            self.assertNotRegex(running.log("decode"), "ERROR|will fail")

    def test_offloading_in_bf16_beyond_the_pool(self) -> None:
        prompt, answers = random.Random(0).choices(range(3, 300), k=310), []
        flags = "--max-num-batched-tokens 16 --max-num-seqs 4 --skip-fast-path-check --speculative-tokens 0"
        for pool in ("--kv-blocks 32", "--kv-blocks 16 --kv-offload"):
            with vllm_kernels(), cluster(DATA / "tiny-qwen3", dtype="bf16") as running:
                running.start("decode", f"{flags} {pool}")
                running.wait_until_ready()
                self.assertNotRegex(running.log("decode"), "ERROR|will fail")
                # The stand-in's attention does not depend on the size of a step.
                answer = client.complete(running.url, [prompt, [5] * 64 + prompt[64:]], 6)
                answers.append([choice["token_ids"] for choice in answer["choices"]])
                if "--kv-offload" in pool:
                    running.wait("streaming", lambda: running.metric("decode", STREAMED))
        check_fixture(*answers[0])
        self.assertEqual(answers[1], answers[0])

    def test_a_device_that_is_lost_in_the_warm_up_ends_the_start(self) -> None:
        with cluster(SMALL, flags=LONGER) as running:
            flags = "--kv-blocks 256 --max-num-batched-tokens 16 --max-num-seqs 4 --skip-fast-path-check"
            self.assertEqual(running.start("decode", flags, "illegal-history").exit_code(), 1)
            self.assertRegex(running.log("decode"), r"a warm-up step made the GPU unusable for this process \(CUDA: ")
            self.assertNotIn("will fail", running.log("decode"))

    def test_gpu_check_starts_offloads_and_loads_through_flash_attention(self) -> None:
        calls = Path(self.enterContext(tempfile.TemporaryDirectory()), "calls")
        with vllm_kernels():
            done, report = gpu_check(f"--device cpu --models {SMALL}", environment() | {"MOCK_VLLM_CALLS": str(calls)})
        self.assertTrue(report["ok"], done.stdout + done.stderr)
        expected = {"a step beside a load in bf16", "KV offload in bf16", "measurement and warm-up in bf16"}
        self.assertLessEqual(expected, {check["check"] for check in report["checks"]})
        self.assertIn("fwd", calls.read_text().split())


class StartupCheck(unittest.TestCase):
    def test_every_kernel_has_a_case(self) -> None:
        launches = (ROOT / "kernels/tests/cuda/launches.h").read_text()
        names = re.findall(r'^ +KERNEL\((\w+)\)|strncmp\(name, "(\w+)"', launches, re.MULTILINE)
        self.assertEqual({"".join(name) for name in names}, set(KERNELS))

    def test_a_fault_in_each_kernel_turns_its_path_off(self) -> None:
        for kernel, (model, flags, path) in KERNELS.items():
            # Only bf16 rounds activations to FP8, and attends on tensor cores.
            dtype = "bf16" if kernel in ("quantize_fp8", "attend_drafts") else "f32"
            libraries = vllm_kernels() if path == "sparse-flash" else contextlib.nullcontext()
            with self.subTest(kernel), libraries, cluster(DATA / model, dtype=dtype) as running:
                running.start("decode", f"{SMALL_STEPS} {flags}", kernel)
                self.assertIn(f"path={path} ", first_verdict(running))

    def test_a_fault_of_a_long_turn_is_found(self) -> None:
        with vllm_kernels(), cluster(SMALL, flags=LONGER) as running:
            running.start("decode", SMALL_STEPS, "long-turn")
            running.wait_until_ready()
            self.assertIn("attention in a prompt on 3396 cached tokens", failed_paths(running)["paged-flash"])

    def test_doctor_warns_of_a_failure_that_does_not_repeat(self) -> None:
        with vllm_kernels(), cluster(SMALL) as running:
            running.start("decode", SMALL_STEPS, "first-large-step")
            running.wait_until_ready()
            self.assertEqual(failed_paths(running), {})
            [check] = [check for check in running.query("doctor")["checks"] if check["name"] == "gpu"]
            self.assertEqual(check["verdict"], "warn")
            self.assertRegex(check["detail"], "failed the startup check once.*attention in a prompt of 300 tokens")
