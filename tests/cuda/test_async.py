"""Async scheduling: the order of a node's calls on the null device, and its tokens on the mock driver."""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import sys
import tempfile
import unittest
from pathlib import Path
from unittest import mock

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import mock_driver
import null_device

LLAMA = mock_driver.DATA / "tiny-llama-heads-128"
FLAGS = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=1 --speculative-tokens=0"
# They cross two blocks.
STEPS = 40
LETTERS = {"graph": "G", "download": "D", "wait": "W"}


def decode_calls(flags: str, **options: object) -> str:
    """A letter for each graph, download, spill and wait of one request's decode steps."""
    with null_device.cluster("L4", LLAMA, f"{FLAGS} {flags}") as running:
        running.complete([5, 6, 7], STEPS + 1, **options)
        calls = running.calls()[0]
    letters = "".join("S" if call[-1].startswith("spill") else LETTERS.get(call[0], "") for call in calls)
    return "G" + "G".join(letters.split("G")[-STEPS:])


class NullDevice(unittest.TestCase):
    def test_a_step_is_launched_before_the_host_waits_for_the_one_before(self) -> None:
        # Each event is waited for when it is due, and again when it is dropped.
        tokens = kv = "WW"
        self.assertRegex(decode_calls(""), f"^GSD(GD{tokens}{kv}S){{{STEPS - 1}}}{tokens}")

    def test_sampling_options_keep_it_so(self) -> None:
        with mock.patch.dict(os.environ, NULL_DEVICE_DOWNLOADS_ZEROS="1"):
            calls = decode_calls("", presence_penalty=1, min_p=0.1, logit_bias={"5": 1}, logprobs=5)
        self.assertRegex(calls, f"^GSD+(GD+W+S){{{STEPS - 1}}}")

    def test_without_it_the_host_waits_after_every_step(self) -> None:
        self.assertEqual(decode_calls("--no-async-scheduling"), "GSWDW" * STEPS)


class MockDriver(unittest.TestCase):
    def test_sampling_options_give_the_tokens_of_a_cpu_node(self) -> None:
        model, answers = mock_driver.DATA / "tiny-llama-gqa-tied", []
        prompts = [row["prompt_ids"] for row in mock_driver.goldens(model)[:3]]
        cases = [
            {"frequency_penalty": 1.5, "presence_penalty": -0.5, "logprobs": 5},
            {"repetition_penalty": 1.7, "logit_bias": {"9": 3, "10": -100}, "logprobs": 1},
            {"temperature": 0.9, "seed": 3, "min_p": 0.3, "top_p": 0.9, "frequency_penalty": 0.5, "logprobs": 2},
            {"allowed_token_ids": list(range(20, 60)), "presence_penalty": 2, "logprobs": 3},
        ]
        for env in ({}, mock_driver.environment()):
            with mock_driver.cluster(model) as running:
                running.start_node("decode-1", [*running.common, "--kv-blocks=64", "--speculative-tokens=0"], env)
                running.wait_until_ready()
                answers.append(
                    [one for case in cases for one in client.complete(running.url, prompts, 20, **case)["choices"]]
                )
        for cpu, device in zip(*answers):
            self.assertEqual(device["token_ids"], cpu["token_ids"])
            for want, got in zip(cpu["logprobs"]["top_logprobs"], device["logprobs"]["top_logprobs"]):
                self.assertEqual(got.keys(), want.keys())
                self.assertLess(max(abs(got[token] - want[token]) for token in want), 1e-3)

    def test_grammars_give_the_tokens_of_a_cpu_node_on_one_rank_and_on_two(self) -> None:
        model = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for source in ("tiny-llama-gqa-tied", "byte-tokenizer"):
            shutil.copytree(mock_driver.DATA / source, model, dirs_exist_ok=True)
        prompts = [row["prompt_ids"] for row in mock_driver.goldens(model)[:3]]
        # Each mask differs from the one before. The second grammar ends early.
        cases = [
            {"structured_outputs": {"regex": "([a-z][0-9][A-Z])+"}, "temperature": 0.9, "seed": 3},
            {"structured_outputs": {"regex": "[a-f]{3}[0-9]{4}"}, "frequency_penalty": 1.5, "ignore_eos": False},
        ]
        answers = []
        for env, ranks in [({}, 1), (mock_driver.environment(), 1), (mock_driver.environment(), 2)]:
            flags = f"--kv-blocks=64 --speculative-tokens=0 --skip-fast-path-check --tensor-parallel-size={ranks}"
            with mock_driver.cluster(model) as running:
                running.start_node("decode-1", [*running.common, *flags.split()], env)
                running.wait_until_ready()
                choices = [
                    one for case in cases for one in client.complete(running.url, prompts, 20, **case)["choices"]
                ]
                answers.append([choice["token_ids"] for choice in choices])
                self.assertRegex(choices[0]["text"], "^([a-z][0-9][A-Z]){6}")
        self.assertEqual(answers[1:], [answers[0]] * 2)

    def test_answers_that_stop_or_leave_change_no_other_and_no_cached_block(self) -> None:
        model = mock_driver.DATA / "tiny-llama-gqa-tied"
        rows = mock_driver.goldens(model)[:3]
        with mock_driver.cluster(model) as running:
            running.start("decode", "--kv-blocks 64 --speculative-tokens 0 --skip-fast-path-check")
            running.wait_until_ready()
            stop = rows[2]["output_ids"][5]
            prompts, tokens = [row["prompt_ids"] for row in rows], len(rows[0]["output_ids"])
            fields = {"stop_token_ids": [stop], "cache_salt": "golden"}
            choices = client.complete(running.url, prompts, tokens, **fields)["choices"]
            for choice, ids in zip(choices, (row["output_ids"] for row in rows)):
                self.assertEqual(choice["token_ids"], ids[: ids.index(stop) + 1] if stop in ids else ids)
            body = {**client.GREEDY, **fields, "prompt": prompts, "max_tokens": tokens}
            with contextlib.closing(client.events(f"{running.url}/v1/completions", body)) as events:
                list(itertools.islice(events, 8))
            running.check(rows)
