"""What `millctl model show` says fits a GPU, starts there: published shapes and default flags, on the null device."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import struct
import subprocess
import sys
import tempfile
import unittest
import zlib
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import pooled_models
import published
import sparse_quantized
from cluster import ClusterError
from mock_driver import program
from null_device import LLAMA_8B, MEMORY_BYTES, NullCluster, cluster, environment
from published import QWEN3_5_9B, QWEN3_8B
from test_null_device import of_kind
from test_quantized import GPT_OSS_20B

ONE_NODE = "--prefill=0 --decode=1 --device=cuda:0"
# What CUDA reports of each card's memory. All pose as an L4 otherwise.
CARDS_MIB = {"L4": MEMORY_BYTES["L4"] >> 20, "16GiB": 16_384, "RTX-PRO-6000": 97_417}
# The default of --gpu-memory-utilization, and a point for the allocator's rounding.
UTILIZATION_MAX = 0.91
SMALL_QWEN3 = QWEN3_8B | {"num_hidden_layers": 4, "vocab_size": 1024, "eos_token_id": 1}
SMALL_QWEN3_5 = QWEN3_5_9B | {"num_hidden_layers": 4, "layer_types": QWEN3_5_9B["layer_types"][:4], "vocab_size": 1024}


def shown(model, card, *flags):
    """The row of one GPU."""
    command = [program("millctl"), "model", "show", model, f"--device={card}", "-ojson", *flags]
    return json.loads(subprocess.check_output(command))["device"]["layouts"][0]


def node(running):
    [only] = running.query("nodes list")["nodes"]
    return only


def cures(running, name):
    return [check["cure"] for check in running.query("doctor")["checks"] if check["name"] == name and check["cure"]]


def ask_about_image(running, side, **fields):
    """The status and the answer for a black square."""

    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header, rows = struct.pack(">IIBBBBB", side, side, 8, 0, 0, 0, 0), zlib.compress(bytes(side * (side + 1)))
    png = b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", rows) + chunk(b"IEND", b"")
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{base64.b64encode(png).decode()}"}}
    body = {"messages": [{"role": "user", "content": [image]}], "max_tokens": 1, **fields}
    status, text = client.fetch(f"{running.url}/v1/chat/completions", body)
    return status, json.loads(text)


class Models(unittest.TestCase):
    def model(self, write, *arguments):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        write(folder, *arguments)
        return folder


class WholeModels(Models):
    @contextlib.contextmanager
    def serving(self, model, card):
        """A node with default flags that has served a prompt of its whole context, which `model show` has predicted."""
        row = shown(model, card)
        self.assertTrue(row["fits"], row)
        memory = mock.patch.dict(os.environ, NULL_DEVICE_MEMORY_MIB=str(CARDS_MIB[card]))
        with memory, cluster("L4", model, ONE_NODE) as running:
            context = node(running)["capabilities"]["context_tokens"]
            print(f"{card}: shown {row['context_tokens']} tokens, served {context}; lowered to {row['lowered_limits']}")
            self.assertAlmostEqual(context / row["context_tokens"], 1, delta=0.1, msg=running.log("decode"))
            self.assertIn(f"context={context} ", re.findall("warmed up.*", running.log("decode"))[0])
            warnings = [own["warning"] for own in node(running)["warnings"] if "lowered" in own["warning"]]
            self.assertEqual(len(warnings), row["lowered_limits"] is not None)
            for warning in warnings:
                self.assertIn(f"as by {row['lowered_limits']}", warning)
            idle_bytes = int(of_kind(running.calls()[0], "used")[-1])
            self.assertEqual(running.complete([9] * (context - 4), 4)["total_tokens"], context)
            yield running, context
            calls = running.calls()[0]
            self.assertEqual(of_kind(calls, "out-of-memory") + of_kind(calls, "refused"), [])
            peak_bytes = max(map(int, of_kind(calls, "used")))
            print(f"{idle_bytes >> 20} MiB after the warm-up, and {peak_bytes >> 20} at most")
            self.assertLess(peak_bytes >> 20, UTILIZATION_MAX * CARDS_MIB[card])

    def test_qwen3_8b(self):
        with self.serving(self.model(published.qwen3, QWEN3_8B), "L4") as (running, context):
            self.assertGreater(context, 20_000)
            self.assertIn("add --kv-offload", cures(running, "context")[0])

    def test_qwen3_5_9b_with_its_tower_and_its_head(self):
        model = self.model(published.qwen3_5, QWEN3_5_9B)
        with self.serving(model, "L4") as (running, context):
            self.assertGreater(context, 10_000)
            [cure] = cures(running, "context")
            self.assertIn("--language-model-only", cure)
            self.assertNotIn("--kv-offload", cure)
            # Each is larger than the one before, and the last is scaled down to a megapixel.
            for side, tokens in [(512, 256), (896, 784), (2048, 1024)]:
                status, answer = ask_about_image(running, side)
                self.assertEqual(status, 200, answer)
                self.assertIn(answer["usage"]["prompt_tokens"], range(tokens, tokens + 64))
            status, answer = ask_about_image(running, 2048, mm_processor_kwargs={"max_pixels": 4 << 20})
            self.assertIn("--max-image-pixels", answer["error"]["message"])
        with_weights = shown(model, "L4")
        (model / "model.safetensors").unlink()
        self.assertEqual(shown(model, "L4"), with_weights)

    def test_gpt_oss_20b(self):
        model = self.model(sparse_quantized.gpt_oss, GPT_OSS_20B | {"num_hidden_layers": 24})
        with self.serving(model, "L4") as (_, context):
            self.assertEqual(context, 131_072)

    def test_qwen3_8_flash_next_in_nvfp4_on_one_card_of_96_gb(self):
        with self.serving(self.model(pooled_models.write_flash_next), "RTX-PRO-6000") as (_, context):
            self.assertGreater(context, 101_000)

    def test_qwen3_4b_on_a_smaller_card(self):
        qwen3_4b = QWEN3_8B | {"hidden_size": 2560, "intermediate_size": 9728, "max_position_embeddings": 262_144}
        with self.serving(self.model(published.qwen3, qwen3_4b), "16GiB") as (_, context):
            self.assertGreater(context, 30_000)


class Flags(Models):
    def refusal(self, model, flags):
        with NullCluster() as running, self.assertRaises(ClusterError) as caught:
            running.up(model, f"--coordinators=1 {ONE_NODE} {flags}", environment("L4", running.folder))
        return str(caught.exception)

    def test_a_stated_step_is_kept_and_the_refusal_names_flags_that_start_the_node(self):
        model = self.model(published.qwen3, SMALL_QWEN3)
        flags = "--gpu-memory-utilization=0.15 --enforce-eager --kv-host-size=64MiB"
        error = self.refusal(model, f"{flags} --max-num-batched-tokens=8192")
        self.assertRegex(error, r"not enough GPU memory.*--tensor-parallel-size \d")
        self.assertNotRegex(error, "--language-model-only|--speculative-tokens|--step-tokens")
        [advised] = re.findall(r"or (--max-num-batched-tokens \d+)", error)[:1]
        with cluster("L4", model, f"{ONE_NODE} {flags} {advised}") as running:
            self.assertEqual(running.complete([5, 6, 7], 4)["completion_tokens"], 4)

    def test_doctor_names_the_host_pool_that_the_gpu_needs(self):
        model = self.model(published.qwen3, SMALL_QWEN3)
        flags = f"{ONE_NODE} --gpu-memory-utilization=0.25 --enforce-eager --max-num-batched-tokens=64"
        with cluster("L4", model, f"{flags} --kv-host-size=64MiB") as running:
            [size] = re.findall(r"set --kv-host-size (\d+GiB) \(kvHostSize", cures(running, "gpu")[0])
            self.assertIn(f"add --kv-host-size {size}", cures(running, "context")[0])
        with cluster("L4", model, f"{flags} --kv-host-size={size}") as running:
            self.assertEqual(cures(running, "gpu") + cures(running, "context"), [])

    def test_images_of_growing_size_stay_within_their_reserve(self):
        model = self.model(published.qwen3_5, SMALL_QWEN3_5)
        flags = f"{ONE_NODE} --max-image-pixels={4 << 20} --kv-blocks=64 --max-num-seqs=4 --speculative-tokens=0"
        with cluster("L4", model, flags) as running:
            before = max(map(int, of_kind(running.calls()[0], "used")))
            for side in (724, 1774, 2048, 3000):
                status, answer = ask_about_image(running, side)
                self.assertEqual(status, 200, answer)
            self.assertIn(answer["usage"]["prompt_tokens"], range(4096, 4160))
            taken = max(map(int, of_kind(running.calls()[0], "used"))) - before
        print(f"images took {taken >> 20} MiB")
        # The reserve of `gpu/tower.rs`.
        self.assertLess(taken, 1.6 * (8 * 1152 + 4304) * 2 * (4 << 20) / 256)

    def test_an_image_limit_without_a_tower_is_refused(self):
        error = self.refusal(self.model(published.qwen3, SMALL_QWEN3), "--max-image-pixels=1000000")
        self.assertIn("--max-image-pixels needs a vision encoder", error)

    def test_weights_in_bf16_are_dequantised(self):
        sizes = {"num_hidden_layers": 1, "vocab_size": 512, "hidden_size": 1024, "intermediate_size": 1024}
        model = self.model(sparse_quantized.llama, LLAMA_8B | sizes | {"eos_token_id": 1}, "fp8")
        flags = f"{ONE_NODE} --kv-blocks=64 --enforce-eager --max-num-batched-tokens=64"
        for weights, is_packed in [("file", True), ("bf16", False)]:
            with cluster("L4", model, f"{flags} --weights={weights}") as running:
                paths = node(running)["gpu"]["fast_paths"]
                self.assertEqual(bool({"packed-matmul", "marlin"} & set(paths)), is_packed, paths)

    def test_a_start_that_dequantised_weights_prevent_names_their_flag(self):
        sizes = {"num_hidden_layers": 8, "vocab_size": 512, "eos_token_id": 1}
        model = self.model(sparse_quantized.llama, LLAMA_8B | sizes, "fp8")
        error = self.refusal(model, "--gpu-memory-utilization=0.15 --enforce-eager --weights=bf16")
        self.assertRegex(error, "not enough GPU memory.*--weights file instead of --weights bf16")
