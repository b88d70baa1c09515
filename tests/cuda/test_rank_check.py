"""The comparison of replayed steps and steps ahead with eager ones, across ranks.

The mock driver has numbers and no graphs, and the null device has graphs and no numbers.
"""

from __future__ import annotations

import os
import re
import unittest
from unittest import mock

import mock_driver
import null_device
from mock_driver import DATA, goldens
from test_mock_driver import gpu_check

SMALL = DATA / "tiny-llama-gqa-tied"
TWO = "--tensor-parallel-size=2"
GROUP = "--data-parallel-size=2 --enable-expert-parallel"
STEPS = "--kv-blocks=64 --max-num-batched-tokens=16 --max-num-seqs=4"
# The checks of each rank alone take long, and the null device fails them.
ONLY_RANKS = {"MILLRACE_SKIP_FAST_PATH_CHECK": "true", "MILLRACE_COMPARE_RANKS": "1"}
# The check runs the same steps eagerly, replayed, ahead, and eagerly again.
WRONG_REPLAY, WRONG_STEP_AHEAD = "padded-run-2", "padded-run-3"


def findings(running) -> list[str]:
    nodes = running.query("nodes list")["nodes"]
    failed = [f"{path['name']}: {path['reason']}" for node in nodes for path in node["gpu"]["failed_fast_paths"]]
    return failed + [str(warning) for node in nodes for warning in node["warnings"] if "differs" in str(warning)]


def compared(running) -> list[str]:
    return re.findall(r"(replayed steps|steps ahead) compared across ranks", running.log("decode"))


class Numbers(unittest.TestCase):
    def start(self, model, flags, fault=None, further_ranks=0):
        """Gives what the check has compared and found, after the node has given the golden tokens."""
        with mock.patch.dict(os.environ, ONLY_RANKS), mock_driver.cluster(model) as running:
            running.start("decode", f"{STEPS} {flags}", fault)
            running.wait_until_ready(further_ranks)
            running.check(goldens(model)[:2])
            return compared(running), findings(running)

    def test_sound_ranks_pass(self):
        replays, both = ["replayed steps"], ["replayed steps", "steps ahead"]
        cases = [
            ("tiny-gpt-oss", TWO, both),
            ("tiny-qwen3-5", TWO, replays),
            ("tiny-llama-gqa-tied", "--pipeline-parallel-size=2", replays),
            ("tiny-llama-gqa-tied", f"{TWO} --no-async-scheduling", replays),
            ("tiny-llama-gqa-tied", f"{TWO} --enforce-eager", []),
            ("tiny-qwen3-moe", GROUP, 2 * replays),
        ]
        for model, flags, expected in cases:
            with self.subTest(model=model, flags=flags):
                self.assertEqual(self.start(DATA / model, flags, None, int(flags == GROUP)), (expected, []))

    def test_a_wrong_replay_on_one_rank_turns_graphs_off(self):
        _, [found] = self.start(SMALL, TWO, WRONG_REPLAY)
        self.assertRegex(found, "graphs: a replayed step on several ranks differs from the eager step")

    def test_a_wrong_step_ahead_on_one_rank_is_a_warning(self):
        _, [found] = self.start(SMALL, TWO, WRONG_STEP_AHEAD)
        self.assertRegex(found, "a step ahead on several ranks differs from the eager step")

    def test_gpu_check(self):
        for fault, wrong in [(None, []), (WRONG_REPLAY, ["f32", "bf16"])]:
            with self.subTest(fault):
                done, report = gpu_check(f"--device=cpu --models={SMALL} {TWO}", mock_driver.environment(fault))
                own = {check["check"]: check["ok"] for check in report["checks"] if "on 2 ranks" in check["check"]}
                steps = "decode steps against eager ones on 2 ranks in"
                expected = {"golden tokens on 2 ranks in f32": True, "start on 2 ranks in bf16": True}
                expected |= {f"{steps} {dtype}": dtype not in wrong for dtype in ("f32", "bf16")}
                self.assertEqual(own, expected, done.stdout + done.stderr)
                self.assertEqual(done.returncode, int(bool(wrong)))

    def test_gpu_check_refuses_a_size_that_no_model_allows(self):
        done, report = gpu_check(f"--device=cpu --models={SMALL} --tensor-parallel-size=7", dict(os.environ))
        self.assertEqual(done.returncode, 1)
        self.assertIn("no golden model allows --tensor-parallel-size 7", report["error"])


class Graphs(unittest.TestCase):
    def serve(self, model, flags, fault):
        """Gives the check's findings, and for each device whether an answer replayed a graph."""
        env = ONLY_RANKS | {"NULL_DEVICE_DOWNLOADS_ZEROS": "logits"} | fault
        flags = f"--prefill=0 --decode=1 --device=cuda:0 {STEPS} --speculative-tokens=0 {flags}"
        with mock.patch.dict(os.environ, env), null_device.cluster("L4", DATA / model, flags) as running:
            before = running.calls()
            self.assertEqual(running.complete([5, 6, 7], 6)["completion_tokens"], 6)
            after = running.calls()
            self.assertEqual([call for calls in after.values() for call in calls if call[0] == "refused"], [])
            self.assertIn("replayed steps", compared(running))
            replays = [any(call[0] == "graph" for call in after[device][len(before[device]) :]) for device in (0, 1)]
            return findings(running), replays

    def test_all_ranks_keep_their_graphs_or_none_does(self):
        for model, flags, nodes in [("tiny-llama-heads-128", TWO, 1), ("tiny-qwen3-moe", GROUP, 2)]:
            with self.subTest(flags):
                self.assertEqual(self.serve(model, flags, {}), ([], [True, True]))
                found, replays = self.serve(model, flags, {"NULL_DEVICE_BREAKS_REPLAYS": "1"})
                self.assertEqual([finding.split(":")[0] for finding in found], nodes * ["graphs"])
                self.assertEqual(replays, [False, False])
