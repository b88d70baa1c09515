"""Data-parallel groups: their tokens on the mock driver, and their collectives and memory on the null device."""

from __future__ import annotations

import unittest

import mock_driver
import null_device
from mock_driver import DATA, goldens
from test_null_device import PROMPT, calls_since, of_kind

GROUP = "--data-parallel-size 2 --enable-expert-parallel"


class MockDriver(unittest.TestCase):
    def test_padded_steps_give_the_reference_ids_beside_idle_and_busy_ranks(self) -> None:
        """A latent, recurrent states and sparse attention are each padded in their own way."""
        for model in (DATA / f"tiny-{name}" for name in ("deepseek-v3", "nemotron-h", "deepseek-v32")):
            with self.subTest(model.name), mock_driver.cluster(model, "round-robin") as running:
                running.start("decode", f"--kv-blocks 128 --speculative-tokens 0 {GROUP}")
                running.wait_until_ready(further_ranks=1)
                for node in running.query("nodes list")["nodes"]:
                    self.assertIn("graphs", node["gpu"]["fast_paths"])
                rows = goldens(model)
                for batch in (rows[:1], rows[1:2], rows[:5]):
                    running.check(batch)
                self.assertNotIn("ERROR", running.log("decode"))


class NullDevice(unittest.TestCase):
    def test_an_idle_rank_replays_the_same_graph_and_collectives(self) -> None:
        flags = f"--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=4 --speculative-tokens=0 {GROUP}"
        with null_device.cluster("H100", DATA / "tiny-deepseek-v3", flags) as running:
            before = running.calls()
            self.assertEqual(running.complete(PROMPT, 4)["completion_tokens"], 4)
            served = calls_since(running, before, range(2)).values()
        self.assertEqual(len(served), 2)
        for calls in served:
            self.assertEqual(of_kind(calls, "refused") + of_kind(calls, "default-stream"), [])
            self.assertEqual(len(of_kind(calls, "graph")), 3)
            # The prompt is uneven, and the three decode steps are padded.
            counts = [len(of_kind(calls, kind)) for kind in ("all-reduce", "all-gather", "reduce-scatter")]
            layers = counts[0] // 2
            self.assertEqual(counts, [2 * layers, 3 * layers, 3 * layers])
            self.assertGreater(layers, 0)
