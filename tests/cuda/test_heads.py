"""Trained draft heads: their CUDA graphs on the null device, and their drafts on the mock driver."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import mock_driver
import null_device

DRAFTS = mock_driver.DATA / "drafts"
FLAGS = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=2"


def mtp(tokens):
    return f"--speculative-config.method=mtp --speculative-config.num_speculative_tokens={tokens}"


def with_head(name, folder):
    """A tiny model with its last attention layer as a head. The trained ones lack the null device's tokens."""
    model = Path(shutil.copytree(mock_driver.DATA / name, Path(folder, name)))
    stored = (model / "model.safetensors").read_bytes()
    start = 8 + int.from_bytes(stored[:8], "little")
    header, data = json.loads(stored[8:start]), stored[start:]
    attending = [key.split("self_attn.")[0] for key in header if "self_attn.o_proj" in key]
    layer, config = max(attending), json.loads((model / "config.json").read_text())
    own = "mtp.layers.0." if "qwen" in name else f"model.layers.{config['num_hidden_layers']}."
    sources = {key.replace(layer, own): key for key in header if key.startswith(layer)}
    *norms, fc = (
        [f"mtp.{part}.weight" for part in ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm", "fc")]
        if "qwen" in name
        else [f"{own}{part}.weight" for part in ("enorm", "hnorm", "shared_head.norm", "eh_proj")]
    )
    for key, source in (sources | dict.fromkeys([*norms, fc], f"{layer}input_layernorm.weight")).items():
        shape, values = header[source]["shape"], data[slice(*header[source]["data_offsets"])]
        if key == fc:
            shape, values = [shape[0], 2 * shape[0]], values * 2 * shape[0]
        header[key] = header[source] | {"shape": shape, "data_offsets": [len(data), len(data) + len(values)]}
        data += values
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (model / "model.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + data)
    return model


class NullDevice(unittest.TestCase):
    def assert_replays(self, name, flags, ranks):
        model = with_head(name, self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch.dict(os.environ, NULL_DEVICE_COUNTS_DOWNLOADS="1"))
        with null_device.cluster("L4", model, f"{FLAGS} {flags} --tensor-parallel-size={ranks}") as running:
            # A size that the warm-up lacks is captured at its second step, and the last draft's comes once an answer.
            for first_token in (4, 5):
                running.complete([first_token, 6, 7], 24)
            before = running.calls()
            running.complete([8, 6, 7], 24)
            self.assertEqual((len(before), running.gpu_check()["verdict"]), (ranks, "ok"))
            self.assertNotIn("failed", running.log("decode"))
            for device, calls in running.calls().items():
                kinds = [call[0] for call in calls[len(before[device]) :]]
                # No draft is right. The 23 steps are graphs, and so is each draft token that the answer has room for.
                self.assertEqual([kinds.count(kind) for kind in ("graph", "capture", "refused")], [23 + 43, 0, 0])

    def test_each_pass_of_a_head_is_a_graph(self):
        for model in ["tiny-glm4-moe", "tiny-qwen3-next"]:
            with self.subTest(model):
                self.assert_replays(model, mtp(2), 1)

    def test_two_ranks_capture_and_replay_their_parts_of_a_head_together(self):
        self.assert_replays("tiny-deepseek-v3", mtp(2), 2)


class MockDriver(unittest.TestCase):
    def test_a_recurrent_models_head_drafts_across_a_transfer(self):
        model = DRAFTS / "tiny-qwen3-5-mtp"
        with mock_driver.cluster(model, "split") as running:
            for role in ("prefill", "decode"):
                running.start(role, f"--kv-blocks 64 --skip-fast-path-check {mtp(1)}")
            running.wait_until_ready()
            running.check(mock_driver.goldens(model)[-2:])
            drafted, accepted = (
                running.metric("decode", f"vllm:spec_decode_num_{name}_tokens_total") for name in ("draft", "accepted")
            )
            self.assertEqual((drafted > 10, accepted), (True, drafted))
