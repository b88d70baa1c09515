"""`--kv-cache-dtype fp8`: its tokens on the mock driver, and its size and operators on the null device."""

from __future__ import annotations

import json
import tempfile
import unittest

import counts
from mock_driver import DATA, cluster, goldens

MODEL = DATA / "tiny-llama-gqa-tied"
FP8 = "--kv-cache-dtype fp8"
ROWS = [json.loads(line) for line in (DATA / "fp8-kv.jsonl").read_text().splitlines()]


class Fp8Kv(unittest.TestCase):
    def test_transformers_tokens_across_a_transfer_to_two_ranks_and_from_host_and_disk(self) -> None:
        self.assertNotEqual([row["output_ids"] for row in ROWS], [row["output_ids"] for row in goldens(MODEL)])
        disk = f"--kv-disk {self.enterContext(tempfile.TemporaryDirectory())} --kv-disk-size 64MiB"
        with cluster(MODEL, "split", flags=FP8) as running:
            running.start("decode", "--kv-blocks 64 --tensor-parallel-size 2")
            running.start("prefill", f"--kv-blocks 15 {disk}")
            running.wait_until_ready()
            running.check(ROWS[:-1])
            # The longest prompt evicts the others from the prefill node's device.
            running.check(ROWS[-1:])
            self.assertGreater(running.check(ROWS[-2:-1]), 0)
            running.wait("a host hit", lambda: running.metric("prefill", "millrace_node_host_hit_tokens_total"))
            running.wait("a KV transfer", lambda: running.metric("decode", "millrace_node_kv_received_bytes_total"))
            self.assertNotIn("ERROR", running.log("prefill") + running.log("decode"))
            running.wait("records", lambda: running.metric("prefill", "millrace_node_tier_written_bytes_total"))

            # After a restart, LibTorch's operators read what the kernels wrote.
            running.processes["prefill-1"].stop()
            running.stop("prefill-1")
            running.start("prefill", f"--kv-blocks 15 {disk} --disable-fast-paths kernels")
            running.wait_until_ready()
            self.assertGreater(running.check(ROWS[-1:]), 0)
            running.wait("a disk hit", lambda: running.metric("prefill", "millrace_node_tier_read_bytes_total"))

    def test_a_cpu_node_refuses_it_and_names_int8(self) -> None:
        with cluster(MODEL, flags=FP8) as running:
            node = running.start_node("decode-1", running.common)
            self.assertNotEqual(node.exit_code(), 0)
            self.assertIn("fp8 needs a GPU; on a CPU use int8", node.log())

    def test_a_pool_holds_twice_the_tokens_and_prefill_uses_flash_also_for_latents(self) -> None:
        for model in ["tiny-llama-heads-128", "tiny-deepseek-v3"]:
            tokens = []
            for dtype in ["bf16", "fp8"]:
                with counts.engine("L4", f"--kv-cache-size=16MiB --kv-dtype={dtype}") as engine:
                    tokens.append(engine.open(DATA / model))
                    calls = engine.step((1, 100, 64), (3, 1, 40)).calls
                    self.assertTrue(any("flash_fwd" in call[1] for call in calls if call[0] == "launch"), model)
                    self.assertFalse(any("fmha" in call[1] for call in calls if call[0] == "launch"), model)
            self.assertAlmostEqual(tokens[1] / tokens[0], 2, delta=0.01)
