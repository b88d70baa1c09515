"""Models with sliding windows or recurrent states compute a turn on the mock driver while its history loads.

The disk holds back a layer of one record until a test has seen the step begin, so no test depends on a speed.
"""

from __future__ import annotations

import contextlib
import json
import random
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from mock_driver import ROOT, MockCluster, cluster, deep_model, environment

# Only large records are read in slices.
LAYERS, BLOCK_TOKENS = 9, 128
HISTORY_TOKENS, NEW_TOKENS, TOKENS = 3 * BLOCK_TOKENS, 20, 3
# The gateway sends a request beside a turn of four blocks only if each of them can also grow by a block.
NODE = "--kv-blocks 7 --kv-host-size 4032KiB --skip-fast-path-check --speculative-tokens 0 --kv-write-delay 0"
OVERLAPPED = "millrace_node_fetch_overlapped_steps_total"
STOPPED = "millrace_node_fetch_stopped_steps_total"
TOLERANCE = 1e-4
# Bytes of a run of two records, counted from its end. A record without windows or states has three pages of 64 KiB.
IN_FIRST_PAGE, IN_LAST_PAGE = 380_000, 10_000


def prompt(seed: int, tokens: int) -> list[int]:
    return random.Random(seed).choices(range(3, 300), k=tokens)


TURN = prompt(0, HISTORY_TOKENS + NEW_TOKENS)


def ask(running: MockCluster, tokens: list[int]) -> Any:
    return client.complete(running.url, tokens, TOKENS, logprobs=0, millrace_timings=True)


def distance(answer: Any, other: Any) -> float:
    """The largest difference of their log probabilities."""
    logprobs = [each["choices"][0]["logprobs"]["token_logprobs"] for each in (answer, other)]
    return float(max(abs(own - others) for own, others in zip(*logprobs)))


def has_several_records(path: Path) -> bool:
    return path.read_bytes().count(b"MILLRKV\0") > 1


class Node:
    """It has the history of `TURN` only on its disk, and other prompts in all slots of both pools."""

    def __init__(self, running: MockCluster, ranks: int, fault: str | None, held_byte: int) -> None:
        self.running, self.held = running, running.folder / "held"
        disk, shim = running.folder / "disk", running.folder / "bad_disk.so"
        source = ROOT / "tests/e2e/tests/e2e/tiers/bad_disk.c"
        subprocess.run(["cc", "-shared", "-fPIC", "-o", shim, source, "-ldl"], check=True)
        env = {"LD_PRELOAD": str(shim), "TEST_HELD": str(self.held), "TEST_HELD_FROM_END": str(held_byte)}
        flags = f"{NODE} --threads 1 --kv-disk {disk} --tensor-parallel-size {ranks}"
        running.start_node("decode-1", [*running.common, *flags.split()], environment(fault) | env)
        running.wait_until_ready()
        self.uncached = ask(running, TURN)
        run = running.wait("a run of records", lambda: next(filter(has_several_records, disk.rglob("*.kv")), None))
        # These differ from `TURN` only in their first block, which shows that an answer depends on its history.
        for seed in range(1, 8):
            other = ask(running, prompt(seed, BLOCK_TOKENS) + TURN[BLOCK_TOKENS:])
            assert distance(other, self.uncached) > 10 * TOLERANCE
        self.held.hardlink_to(run)

    def await_count(self, metric: str) -> None:
        self.running.wait(metric, lambda: self.running.metric("decode", metric))

    def check(self, answer: Any, stopped_steps: int) -> int:
        """Checks an answer to `TURN`, and that a step has begun beside a load. Returns the tokens that were loaded."""
        assert answer["choices"][0]["token_ids"] == self.uncached["choices"][0]["token_ids"], answer
        assert distance(answer, self.uncached) < TOLERANCE, (answer, self.uncached)
        steps = [self.running.metric("decode", name) for name in (OVERLAPPED, STOPPED)]
        assert steps[0] >= 1 and steps[1] == stopped_steps, steps
        assert "ERROR" not in self.running.log("decode"), self.running.log("decode")
        return int(answer["millrace"]["cache"]["disk_tokens"])


@contextlib.contextmanager
def start(
    name: str, ranks: int, fault: str | None = None, held_byte: int = IN_LAST_PAGE
) -> Iterator[tuple[Node, ThreadPoolExecutor]]:
    with contextlib.ExitStack() as stack:
        threads = stack.enter_context(ThreadPoolExecutor())
        model = deep_model(name, LAYERS, stack.enter_context(tempfile.TemporaryDirectory()))
        running = stack.enter_context(cluster(model, flags=f"--block-size {BLOCK_TOKENS}"))
        yield Node(running, ranks, fault, held_byte), threads


class BesideALoad(unittest.TestCase):
    def test_a_turn_is_computed_while_its_history_loads(self) -> None:
        for name, ranks, fault, held_byte in [
            # Its first layer has a window, so the step begins before the load has written anything to the first block.
            # The device may still have an earlier block under the same slot of the host.
            ("tiny-gemma3", 1, None, IN_FIRST_PAGE),
            ("tiny-gpt-oss", 2, "late-uploads", IN_LAST_PAGE),
            ("tiny-qwen3-5", 1, "late-uploads", IN_FIRST_PAGE),
            ("tiny-qwen3-5", 2, None, IN_LAST_PAGE),
        ]:
            with self.subTest(name, ranks=ranks), start(name, ranks, fault, held_byte) as (node, threads):
                turn = threads.submit(ask, node.running, TURN)
                node.await_count(OVERLAPPED)
                node.held.unlink()
                self.assertEqual(node.check(turn.result(), stopped_steps=0), HISTORY_TOKENS)

    def test_the_step_gives_way_to_another_request(self) -> None:
        with start("tiny-qwen3-5", 2) as (node, threads):
            alone = ask(node.running, TURN[:9])
            turn = threads.submit(ask, node.running, TURN)
            node.await_count(OVERLAPPED)
            other = threads.submit(ask, node.running, TURN[:9])
            node.await_count(STOPPED)
            node.held.unlink()
            self.assertLess(distance(other.result(), alone), TOLERANCE)
            self.assertEqual(node.check(turn.result(), stopped_steps=1), HISTORY_TOKENS)

    def test_a_client_leaves_during_the_load(self) -> None:
        for name, ranks in [("tiny-gemma3", 2), ("tiny-qwen3-5", 1)]:
            with self.subTest(name), start(name, ranks) as (node, _):
                with contextlib.closing(HTTPConnection(urlsplit(node.running.url).netloc)) as connection:
                    body = json.dumps({**client.GREEDY, "prompt": TURN})
                    connection.request("POST", "/v1/completions", body, {"content-type": "application/json"})
                    node.await_count(OVERLAPPED)
                node.await_count(STOPPED)
                node.held.unlink()
                node.check(ask(node.running, TURN), stopped_steps=1)

    def test_a_load_ends_at_a_damaged_layer(self) -> None:
        for name, ranks in [("tiny-gpt-oss", 1), ("tiny-qwen3-5", 2)]:
            with self.subTest(name), start(name, ranks) as (node, threads):
                stored = bytearray(node.held.read_bytes())
                stored[-IN_LAST_PAGE] ^= 1
                node.held.write_bytes(stored)
                turn = threads.submit(ask, node.running, TURN)
                node.await_count(OVERLAPPED)
                node.held.unlink()
                self.assertLess(node.check(turn.result(), stopped_steps=1), HISTORY_TOKENS)
