"""Contexts larger than the device: their tokens on the mock driver, and their calls on the null device."""

import contextlib
import os
import random
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import counts
import null_device
from mock_driver import DATA, check_fixture, cluster, deep_model, environment, vllm_kernels

LAYERS, BLOCK_TOKENS, DEVICE_BLOCKS = 16, 16, 8
BLOCK_BYTES = LAYERS * BLOCK_TOKENS * 2 * 4 * 16 * 4
# With its answer it has four times the device's blocks.
PROMPT, TOKENS = random.Random(0).choices(range(3, 300), k=488), 24
FAST = "--skip-fast-path-check --speculative-tokens 0"
SMALL = f"--kv-blocks {DEVICE_BLOCKS} --kv-host-size {80 * BLOCK_BYTES} {FAST}"
STREAMED = "millrace_node_kv_offload_streamed_bytes_total"


def ask(running, prompt=PROMPT, tokens=TOKENS):
    answer = client.complete(running.url, prompt, tokens, logprobs=0)
    [choice] = answer["choices"]
    cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"]
    return choice["token_ids"], choice["logprobs"]["token_logprobs"], cached


class MockDriver(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.model = deep_model("tiny-llama-mha", LAYERS, cls.enterClassContext(tempfile.TemporaryDirectory()))
        with cluster(cls.model) as running:
            running.start("decode", f"--kv-blocks 64 {FAST}")
            running.wait_until_ready()
            cls.ids, cls.logprobs, _ = ask(running)
            cls.short = ask(running, PROMPT[100:110], 6)[0]
            check_fixture(cls.ids, ask(running, [5] * BLOCK_TOKENS + PROMPT[BLOCK_TOKENS:])[0])

    def check(self, running):
        """Returns the cached tokens."""
        ids, logprobs, cached = ask(running)
        self.assertEqual(ids, self.ids)
        self.assertLess(max(abs(got - want) for got, want in zip(logprobs, self.logprobs)), 1e-3)
        self.assertNotRegex(running.log("prefill") + running.log("decode"), "ERROR|will fail")
        return cached

    def test_prefill_decode_a_prefix_hit_a_neighbour_and_a_cancel(self):
        with cluster(self.model) as running:
            running.start("decode", f"{SMALL} --kv-offload")
            running.wait_until_ready()
            body = {**client.GREEDY, "prompt": PROMPT[:320], "max_tokens": 150}
            with contextlib.closing(client.events(f"{running.url}/v1/completions", body)) as events:
                next(events)
                self.assertEqual(ask(running, PROMPT[100:110], 6)[0], self.short)
            self.assertEqual([self.check(running), self.check(running)], [320, 480])

    def test_through_flash_attention_with_side_streams_at_random_times(self):
        timing = mock.patch.dict(os.environ, MOCK_DRIVER_STREAMS="1")
        with vllm_kernels(), timing, cluster(self.model) as running:
            running.start("decode", f"{SMALL} --kv-offload")
            running.wait_until_ready()
            self.assertEqual([self.check(running), self.check(running)], [0, 480])

    def test_a_step_uploads_its_overflow_and_what_the_staging_area_displaces(self):
        with cluster(self.model) as running:
            running.start("decode", f"{SMALL} --kv-offload")
            running.wait_until_ready()
            self.check(running)
            # The last metrics of that request arrive with this one, which streams nothing.
            ask(running, PROMPT[:4], 8)
            before = running.metric("decode", STREAMED)
            ask(running, PROMPT[:481], 10)
            streamed = next(count for count in range(31) if 31 - count + (2 * count + 29) // LAYERS <= DEVICE_BLOCKS)
            expected = 10 * streamed * BLOCK_BYTES
            running.wait("its bytes", lambda: running.metric("decode", STREAMED) - before >= expected)
            self.assertEqual(running.metric("decode", STREAMED) - before, expected)

    def test_a_kv_transfer_to_two_tensor_ranks(self):
        with cluster(self.model, "split") as running:
            running.start("prefill", f"{SMALL} --kv-offload")
            running.start("decode", f"{SMALL} --kv-offload --tensor-parallel-size 2")
            running.wait_until_ready()
            self.check(running)
            running.wait("a KV transfer", lambda: running.metric("decode", "millrace_node_kv_received_bytes_total"))
            running.wait(
                "streaming on both", lambda: all(running.metric(role, STREAMED) for role in ("prefill", "decode"))
            )

    def test_migration_and_a_history_from_a_peer(self):
        with cluster(self.model) as running:
            flags = [*running.common, "--threads=1", *SMALL.split(), "--kv-offload"]
            for name in ("decode-1", "decode-2"):
                running.start_node(name, flags, environment())
            running.wait_until_ready()
            body = {**client.GREEDY, "prompt": PROMPT[:300], "max_tokens": 200}
            with contextlib.closing(client.events(f"{running.url}/v1/completions", body)) as events:
                first = next(events)
                source = running.wait(
                    "a node that streams",
                    lambda: next((name for name in ("decode-1", "decode-2") if running.metric(name, STREAMED)), None),
                )
                running.millctl(f"nodes drain {source}")
                moved = [
                    id
                    for event in [first, *events]
                    for choice in event["choices"]
                    for id in choice.get("token_ids", [])
                ]
            running.wait("a migration", lambda: running.metric("coordinator", "millrace_migrations_total"))
            self.assertEqual(
                moved, client.complete(running.url, PROMPT[:300], 200, cache_salt="again")["choices"][0]["token_ids"]
            )
            self.assertGreater(len(set(moved)), 8)
            self.check(running)

    def test_without_the_flag_a_node_says_that_it_cuts_the_context(self):
        with cluster(self.model) as running:
            running.start("decode", SMALL)
            running.wait_until_ready()
            self.assertRegex(running.log("decode"), "WARN.*--kv-offload")

    def test_other_layouts_are_refused_by_name(self):
        for name, reason in [("tiny-gpt-oss", "sliding windows"), ("tiny-qwen3-5", "recurrent layers")]:
            with self.subTest(name), cluster(DATA / name) as running:
                self.assertNotEqual(running.start("decode", "--kv-blocks 64 --kv-offload").exit_code(), 0)
                self.assertRegex(running.log("decode"), f"--kv-offload.*{reason}")


class NullDevice(unittest.TestCase):
    def setUp(self):
        self.model = Path(self.enterContext(tempfile.TemporaryDirectory()))
        null_device.sparse_llama(self.model, null_device.LLAMA_8B | {"num_hidden_layers": LAYERS})

    def test_launches_do_not_grow_with_the_context(self):
        with counts.engine("H100", "--kv-blocks=2048 --kv-host-size=8GiB --max-num-seqs=2 --kv-offload") as engine:
            engine.open(self.model)
            short, long = (engine.decode(1, context) for context in (40_000, 101_000))
            self.assertEqual((short.launches, short.host_calls), (long.launches, long.host_calls))
            self.assertEqual(long.calls.count(["launch", "load_layer"]), LAYERS)
            self.assertEqual((long.of("default-stream"), long.calls.count(["launch", "load_runs"])), (0, 0))

    def test_sampling_options_download_no_logits(self):
        with counts.engine("H100") as engine:
            engine.open(self.model)
            for context in range(40, 44):
                engine.ask(f"options 64,1,{context}")
                step = engine.counts()
            self.assertLess(sum(int(call[1]) for call in step.calls if call[0] == "download"), 64_000)
            self.assertEqual((step.of("graph"), step.blocking_uploads), (1, 0))
