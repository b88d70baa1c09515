"""What the steps of twelve agents with 100,000 tokens each ask of Llama 70B's eight ranks, on the null device.

The model has two of its layers, because the host pool for all 80 would be 396 GB.

    test_agents.py benchmark

prints the CPU time that rank 0's engine thread takes for a decode step.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import counts
from null_device import environment, sparse_llama
from test_null_device import LLAMA_70B, of_kind

LAYERS = 2
RANKS = 8
CONTEXT = 100_000
BLOCKS = 12 * 6_300
# They cross a block.
STEPS = 20
LETTERS = {"graph": "G", "download": "D", "wait": "W"}


@contextlib.contextmanager
def llama_70b() -> Iterator[counts.Engine]:
    flags = f"--tensor-parallel-size={RANKS} --kv-blocks={BLOCKS} --kv-host-size={BLOCKS * LAYERS * 64}KiB"
    flags += " --step-tokens=1024 --max-num-seqs=12 --speculative-tokens=0 --rank-timeout=600"
    with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, NULL_DEVICE_TRACES_LINKS="1"):
        sparse_llama(Path(folder), LLAMA_70B | {"num_hidden_layers": LAYERS})
        with counts.engine("H100", flags) as engine:
            engine.open(Path(folder))
            # The first steps upload the contexts and capture a graph.
            for _ in range(counts.STEPS_BEFORE):
                engine.ask(f"agents {CONTEXT} decode")
            yield engine


def letters(rank: counts.Counts) -> str:
    """One for each graph, sampler, download, spill and wait."""
    kernels = {"sample": "T", "edit_logits": "M", "spill_runs": "S"}
    return "".join(kernels.get(call[-1]) or LETTERS.get(call[0], "") for call in rank.calls)


def uploads(rank: counts.Counts) -> int:
    """Launches that bring KV from the host."""
    return sum(name.startswith("load_") for name in of_kind(rank.calls, "launch"))


class Agents(unittest.TestCase):
    engine: counts.Engine

    @classmethod
    def setUpClass(cls) -> None:
        cls.engine = cls.enterClassContext(llama_70b())

    def ranks(self, what: str, context: int = CONTEXT) -> list[counts.Counts]:
        """Each rank's calls for some steps that follow a decode step."""
        self.engine.ask(f"agents {context} decode")
        self.engine.counts()
        self.engine.other_ranks()
        self.engine.ask(f"agents {context} {what}")
        ranks = [self.engine.counts(), *self.engine.other_ranks()]
        self.assertEqual([rank.of("queue-full", "refused", "default-stream") for rank in ranks], [0] * RANKS)
        return ranks

    def test_a_turn_takes_its_history_in_one_launch_for_each_layer_and_splits_its_context(self) -> None:
        for long, short in zip(self.ranks("turn"), self.ranks("turn", 20_000)):
            self.assertEqual((uploads(long), long.launches), (LAYERS, short.launches))
            kernels = of_kind(long.calls, "launch")
            self.assertEqual(sum("FlashAttnFwdCombine" in name for name in kernels), LAYERS)
            attention = next(at for at, name in enumerate(kernels) if "FlashAttnFwdSm90" in name)
            self.assertLess(kernels.index("load_layer_runs"), attention)

    def test_a_prefetch_is_one_launch_and_the_decode_step_does_not_wait_for_it(self) -> None:
        for rank in self.ranks("prefetch"):
            self.assertEqual(uploads(rank), 1)
            after = rank.calls[rank.calls.index(["launch", "load_layer_runs"]) :]
            self.assertEqual(letters(counts.Counts(after, 0))[0], "G")
            self.assertNotIn(["event", "cuStreamWaitEvent"], after)

    def test_a_decode_step_sends_bytes_that_do_not_grow_with_the_contexts(self) -> None:
        long, short = (self.ranks(f"ahead {STEPS}", context)[1:] for context in (CONTEXT, 1_600))
        sent = {sum(map(int, of_kind(rank.calls, "link"))) for rank in long + short}
        self.assertEqual(len(sent), 1, sent)
        self.assertTrue(0 < sent.pop() < 4096 * STEPS)

    def test_every_rank_launches_a_step_before_it_waits_for_the_one_before(self) -> None:
        first, *others = self.ranks(f"ahead {STEPS}")
        self.assertRegex(letters(first), f"^GSTD(GTDW+S){{{STEPS - 1}}}W+$")
        for rank in others:
            self.assertRegex(letters(rank), f"^GS(GW+S){{{STEPS - 1}}}W+$")

    def test_with_a_grammar_only_the_sampler_waits_for_the_tokens_before(self) -> None:
        # The first steps allocate the buffers for masks.
        self.ranks("grammar 4")
        first, *others = self.ranks(f"grammar {STEPS}")
        self.assertRegex(letters(first), f"^GSMTD(GW+SMTD){{{STEPS - 1}}}W+$")
        for rank in others:
            self.assertRegex(letters(rank), f"^GS(GW+S){{{STEPS - 1}}}W+$")


class LaunchQueue(unittest.TestCase):
    def test_a_stream_is_full_after_1000_launches_that_nobody_has_waited_for(self) -> None:
        script = """
import ctypes
cuda, stream = ctypes.CDLL("libcuda.so.1"), ctypes.c_void_p()
cuda.cuStreamCreate(ctypes.byref(stream), 0)
for launches in (1000, 1002):
    for _ in range(launches):
        cuda.cudaMemsetAsync(None, 0, 0, stream)
    cuda.cuStreamSynchronize(stream)
"""
        with tempfile.TemporaryDirectory() as folder:
            env = os.environ | environment("H100", Path(folder))
            subprocess.run([sys.executable, "-c", script], env=env, check=True)
            [trace] = Path(folder).iterdir()
            between_waits = trace.read_text().split("wait")
        self.assertEqual([calls.count("queue-full") for calls in between_waits], [0, 2, 0])


def benchmark() -> None:
    steps = 600
    with llama_70b() as engine:
        for context in (CONTEXT, 1_600):
            engine.ask(f"agents {context} decode")
            for what in ("ahead", "grammar"):
                cpu_us = int(engine.ask(f"agents {context} {what} {steps}"))
                print(f"{context} tokens each, {what}: {cpu_us / steps / 1000:.2f} ms of CPU time for a step")


if __name__ == "__main__":
    if sys.argv[1:] == ["benchmark"]:
        benchmark()
    else:
        unittest.main()
