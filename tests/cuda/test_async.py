"""Async scheduling: the order of a node's calls on the null device, and its tokens on the mock driver."""

from __future__ import annotations

import contextlib
import itertools
import sys
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import mock_driver
import null_device

LLAMA = mock_driver.DATA / "tiny-llama-heads-128"
FLAGS = "--prefill=0 --decode=1 --device=cuda:0 --kv-blocks=64 --max-num-seqs=1 --speculative-tokens=0"
# They cross two blocks.
STEPS = 40
LETTERS = {"graph": "G", "download": "D", "wait": "W"}


def decode_calls(flags: str) -> str:
    """A letter for each graph, download, spill and wait of one request's decode steps."""
    with null_device.cluster("L4", LLAMA, f"{FLAGS} {flags}") as running:
        running.complete([5, 6, 7], STEPS + 1)
        calls = running.calls()[0]
    letters = "".join("S" if call[-1].startswith("spill") else LETTERS.get(call[0], "") for call in calls)
    return "G" + "G".join(letters.split("G")[-STEPS:])


class NullDevice(unittest.TestCase):
    def test_a_step_is_launched_before_the_host_waits_for_the_one_before(self) -> None:
        # Each event is waited for when it is due, and again when it is dropped.
        tokens = kv = "WW"
        self.assertRegex(decode_calls(""), f"^GDS(GD{tokens}{kv}S){{{STEPS - 1}}}{tokens}")

    def test_without_it_the_host_waits_after_every_step(self) -> None:
        self.assertEqual(decode_calls("--no-async-scheduling"), "GSWDW" * STEPS)


class MockDriver(unittest.TestCase):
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
