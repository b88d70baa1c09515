"""Whole nodes on a mock driver that does what a GPU may: late side streams, and threads in another order."""

from __future__ import annotations

import os
import random
import shlex
import subprocess
import sys
import unittest
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import ClusterError
from mock_driver import DATA, check_fixture, cluster, environment, goldens
from test_mock_driver import gpu_check

MODEL = DATA / "tiny-qwen3"
NODE = "--max-num-batched-tokens 64 --max-num-seqs 4 --skip-fast-path-check --speculative-tokens 0"
SMALL_POOL = "--kv-blocks 12 --kv-host-size 2MiB --kv-offload"
# Each of the first two evicts the other from the device. The third is streamed.
FIRST, SECOND, LONG = (random.Random(tokens).choices(range(3, 300), k=tokens) for tokens in (150, 170, 210))
PROMPTS = [FIRST, SECOND, FIRST, LONG, SECOND]
# Between them they launch every kernel but `quantize_fp8`.
FAMILIES = ["tiny-qwen3-moe", "tiny-gpt-oss", "tiny-deepseek-v3", "tiny-deepseek-v4", "tiny-qwen3-5", "tiny-nemotron-h"]
FAMILIES += ["quantized/awq"]


def answers(pool: str, timing: str | None = None, fault: str | None = None) -> list[list[int]]:
    timed = mock.patch.dict(os.environ, {"MOCK_DRIVER_STREAMS": timing} if timing else {})
    with timed, cluster(MODEL) as running:
        running.start("decode", f"{NODE} {pool}", fault)
        running.wait_until_ready()
        return [client.complete(running.url, prompt, 6)["choices"][0]["token_ids"] for prompt in PROMPTS]


def sanitized() -> dict[str, str]:
    """The environment of a node whose kernels have sanitizers, and run their threads backwards."""
    compiler = shlex.split(os.environ.get("CXX") or "c++")
    libraries = [
        subprocess.check_output([*compiler, f"-print-file-name={name}"], text=True).strip()
        for name in ("libasan.so", "libstdc++.so")
    ]
    options = {"ASAN_OPTIONS": "detect_leaks=0:alloc_dealloc_mismatch=0", "LD_PRELOAD": " ".join(libraries)}
    return options | {"MOCK_DRIVER_SANITIZE": "1", "MOCK_DRIVER_BACKWARDS": "1"}


class SideStreams(unittest.TestCase):
    expected: list[list[int]]

    @classmethod
    def setUpClass(cls) -> None:
        cls.expected = answers("--kv-blocks 64")
        check_fixture(*cls.expected[:2])

    def test_late_and_random_times_change_no_token(self) -> None:
        for timing in ("late", "1", "2"):
            with self.subTest(timing):
                self.assertEqual(answers(SMALL_POOL, timing), self.expected)

    def test_a_step_that_does_not_wait_for_its_uploads_gives_other_tokens(self) -> None:
        self.assertNotEqual(answers(SMALL_POOL, "late", "no-wait-for-2"), self.expected)

    def test_a_side_stream_that_does_not_wait_for_the_step_is_refused(self) -> None:
        for fault, work in [("no-wait-by-0", "spill"), ("no-wait-by-2", "uploading a layer")]:
            refusal = f"{work}: .*ILLEGAL_STATE"
            with self.subTest(fault), self.assertRaisesRegex((ClusterError, client.ApiError), refusal):
                answers(SMALL_POOL, "late", fault)


class Prefetches(unittest.TestCase):
    """A scheduler waits for a prefetch to end. The checks read its blocks at once."""

    def test_the_steps_of_gpu_check_pass_with_late_streams(self) -> None:
        done, report = gpu_check(f"--device cpu --models {MODEL}", environment() | {"MOCK_DRIVER_STREAMS": "late"})
        self.assertTrue(report["ok"], done.stdout + done.stderr)

    def test_gpu_check_fails_without_either_wait(self) -> None:
        for fault, reason in [("no-wait-for-1", "a prefetch of KV differs"), ("no-wait-by-1", "ILLEGAL_STATE")]:
            with self.subTest(fault):
                late = environment(fault) | {"MOCK_DRIVER_STREAMS": "late"}
                self.assertIn(reason, gpu_check(f"--device cpu --models {MODEL}", late)[0].stdout)


class Sanitizers(unittest.TestCase):
    def test_every_kernel_with_sanitizers_and_its_threads_backwards(self) -> None:
        for name in FAMILIES:
            with self.subTest(name), cluster(DATA / name) as running:
                flags = [*running.common, "--threads=1", "--kv-blocks=64", "--max-num-seqs=4"]
                running.start_node("decode-1", flags, environment() | sanitized())
                running.wait_until_ready()
                [node] = running.query("nodes list")["nodes"]
                self.assertEqual(node["gpu"]["failed_fast_paths"], [])
                running.check(goldens(DATA / name)[:1])

    def test_a_wrong_address_ends_the_node(self) -> None:
        for fault, report in [("misaligned", "misaligned address"), ("beyond-the-end", "heap-buffer-overflow")]:
            with self.subTest(fault), cluster(MODEL) as running:
                flags = [*running.common, "--threads=1", "--kv-blocks=64"]
                node = running.start_node("decode-1", flags, environment(fault) | sanitized())
                self.assertNotEqual(node.exit_code(), 0)
                self.assertIn(report, node.log())
