"""The CUDA engine with its own kernels and real numbers, on the mock driver.

Streams run at once here. test_streams.py tests their order.
"""

from __future__ import annotations

import json
import math
import os
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from mock_driver import DATA, MockCluster, cluster, environment, families, goldens, program

SMALL = DATA / "tiny-llama-gqa-tied"
# For models with large blocks. Two requests of one block must fit with the spare block that admits each, and with their
# sliding windows, but not once each has grown by two.
DECODE_BLOCKS_MIN = 6


def serve_golden_ids(model: Path) -> None:
    """A prefill node with a large host pool, and a decode node of two ranks with a small pool."""
    rows = goldens(model)
    with MockCluster() as idle:
        shown = idle.query(f"model show {model} --kv-dtype f32")
    block_tokens, [block_bytes] = shown["block_tokens"], [kv["block_bytes"] for kv in shown["kv"] if kv["own"]]
    blocks = math.ceil(max(len(row["prompt_ids"] + row["output_ids"]) for row in rows) / block_tokens) + 1
    decode_blocks = max(blocks, DECODE_BLOCKS_MIN)
    # Within two blocks no request can outgrow its spare one.
    longer = f'--hf-overrides={{"max_position_embeddings":{4 * block_tokens}}}'
    with cluster(model, "split", flags=longer if shown["context_tokens"] <= 2 * block_tokens else "") as running:
        split = "--pipeline-parallel-size 2" if shown["heads"] % 2 else "--tensor-parallel-size 2"
        running.start("prefill", f"--kv-blocks {blocks} --kv-host-size {8 * blocks * block_bytes}")
        running.start("decode", f"--kv-blocks {decode_blocks} --kv-host-size {decode_blocks * block_bytes} {split}")
        running.wait_until_ready()
        for node in running.query("nodes list")["nodes"]:
            assert "kernels" in node["gpu"]["fast_paths"] and not node["gpu"]["failed_fast_paths"], node["gpu"]

        # The longest prompt evicts the others from the prefill device; with LongRoPE, only the second time.
        # If it has few blocks, it takes more repeats to fill the pool.
        running.check(rows[:3])
        for row in rows[3:]:
            running.check([row])
        for repeat in range(blocks // (len(rows[-1]["prompt_ids"]) // block_tokens)):
            running.check(rows[-1:], salt=f"repeat {repeat}")
        assert running.check([next(row for row in rows[-2:] if len(row["prompt_ids"]) > block_tokens)]) > 0
        running.wait("a host hit", lambda: running.metric("prefill", "millrace_node_host_hit_tokens_total"))
        running.wait("a KV transfer", lambda: running.metric("decode", "millrace_node_kv_received_bytes_total"))

        def outgrow_the_pool() -> float:
            """These all fit at first. They preempt one another unless the first end before the last begin."""
            row = [row for row in rows if len(row["prompt_ids"]) <= block_tokens][-1]
            first_blocks = len(row["prompt_ids"]) // block_tokens + 1
            more_tokens = (first_blocks + 1) * block_tokens - len(row["prompt_ids"])
            running.check([row] * max(2, (decode_blocks - 1) // first_blocks - 1), more_tokens)
            return running.metric("decode", "millrace_node_preemptions_total")

        running.wait("a preemption", outgrow_the_pool)
        logs = running.log("prefill") + running.log("decode")
        assert "ERROR" not in logs, logs


def gpu_check(flags: str, env: dict[str, str]) -> tuple[subprocess.CompletedProcess[str], Any]:
    with tempfile.TemporaryDirectory() as folder:
        command = [program("millctl"), "gpu-check", *flags.split()]
        done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
        return done, json.loads(Path(folder, "millrace-gpu-check.json").read_text())


class MockDriver(unittest.TestCase):
    def test_every_family_with_kv_transfer_host_tier_preemption_and_two_ranks(self) -> None:
        environment()
        with ThreadPoolExecutor(min(os.cpu_count() or 1, 8)) as pool:
            for model, done in [(model, pool.submit(serve_golden_ids, model)) for model in families()]:
                with self.subTest(model.name):
                    done.result()

    def test_a_faulty_path_is_turned_off_logged_and_shown_by_doctor(self) -> None:
        faults = [
            ("attend", SMALL, 1, "kernels", "attention in prefill differs from the reference"),
            ("sample", SMALL, 1, "kernels", "sampl"),
            ("spill", SMALL, 2, "kernels", "KV from host memory"),
            ("graphs", SMALL, 1, "graphs", "attention in decode"),
            ("packed_matvec", DATA / "quantized/awq", 1, "packed-matmul", "a matmul of the input projection"),
        ]
        for fault, model, ranks, path, reason in faults:
            with self.subTest(fault), cluster(model) as running:
                running.start("decode", f"--kv-blocks 64 --tensor-parallel-size {ranks}", fault)
                running.wait_until_ready()
                running.check(goldens(model))
                self.assertIn("a fast path failed its check", running.log("decode"))
                doctor = running.query("doctor")
                [check] = [check for check in doctor["checks"] if check["name"] == "gpu"]
                self.assertEqual((doctor["verdict"], check["verdict"]), ("degraded", "warn"))
                self.assertIn(f"`{path}` failed its check and is off", check["detail"])
                self.assertIn(reason, check["detail"])

    def test_a_flash_operator_with_another_causal_mask_is_turned_off(self) -> None:
        wrong = "`flash` failed its check and is off: attention in prefill on a cached prefix differs"
        for fault, detail in [(None, "fast paths: kernels, flash, graphs"), ("flash", wrong)]:
            with self.subTest(fault), cluster(SMALL, dtype="bf16") as running:
                running.start("decode", "--kv-blocks 64 --max-num-batched-tokens 16", fault)
                running.wait_until_ready()
                [check] = [check for check in running.query("doctor")["checks"] if check["name"] == "gpu"]
                self.assertIn(detail, check["detail"])
                # A prompt of several chunks. In bf16, later tokens may leave the golden ones.
                row = goldens(SMALL)[-2]
                running.check([row | {"output_ids": row["output_ids"][:2]}])

    def test_an_illegal_address_ends_the_node_and_names_its_path(self) -> None:
        faults = [("merge", "kernels"), ("packed_matvec", "packed-matmul"), ("graphs", "graphs")]
        for kernel, path in faults:
            with self.subTest(kernel), cluster(DATA / "quantized/awq") as running:
                self.assertEqual(running.start("decode", "--kv-blocks 64", f"illegal-{kernel}").exit_code(), 1)
                log = running.log("decode")
                self.assertRegex(log, f"`{path}` made the GPU unusable.*--disable-fast-paths {path}")
                self.assertNotIn("a fast path failed its check", log)

    def test_without_the_check_the_fault_gives_wrong_tokens(self) -> None:
        with cluster(SMALL) as running:
            running.start("decode", "--kv-blocks 64 --skip-fast-path-check", "no-rope")
            running.wait_until_ready()
            self.assertRaises(AssertionError, running.check, goldens(SMALL))

    def test_switches_turn_paths_off_without_a_warning_and_only_used_ones_are_shown(self) -> None:
        switches = [
            ("--enforce-eager", None, "kernels"),
            ("--disable-fast-paths kernels,flash", "attend", "none"),
        ]
        for flags, fault, paths in switches:
            with self.subTest(flags), cluster(SMALL) as running:
                running.start("decode", f"--kv-blocks 64 {flags}", fault)
                running.wait_until_ready()
                running.check(goldens(SMALL))
                checks = [check for check in running.query("doctor")["checks"] if check["name"] == "gpu"]
                detail = f"decode-1: mock driver (not a GPU), fast paths: {paths}"
                self.assertEqual([(check["verdict"], check["detail"]) for check in checks], [("ok", detail)])

    def test_gpu_check_reports_a_fault_and_passes_without_one(self) -> None:
        done, report = gpu_check(f"--device cpu --models {SMALL}", environment())
        self.assertEqual(
            (done.returncode, report["ok"], len(report["checks"])), (0, True, 12), done.stdout + done.stderr
        )
        self.assertEqual((report["device"]["name"], report["device"]["gpu"]), ("mock driver (not a GPU)", False))
        done, report = gpu_check(f"--device cpu --models {SMALL}", environment("split"))
        wrong = [check["check"] for check in report["checks"] if not check["ok"]]
        self.assertEqual(
            (done.returncode, report["ok"], wrong), (1, False, ["fast paths in f32", "fast paths in bf16"])
        )

    def test_the_mock_is_not_taken_for_a_gpu_and_needs_its_driver(self) -> None:
        done, report = gpu_check(f"--device cuda:0 --models {SMALL}", environment())
        self.assertEqual((done.returncode, report["ok"], report["checks"]), (1, False, []))
        done, report = gpu_check(f"--device cpu --models {SMALL}", environment() | {"LD_LIBRARY_PATH": ""})
        self.assertIn("--mock-driver is for tests", report["error"])
