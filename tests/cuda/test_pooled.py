"""Qwen4 and GLM-5.3-Flash: an agent's turn on the null device."""

from __future__ import annotations

import tempfile
import unittest
from pathlib import Path

import pooled_models
from counts import engine
from test_null_device import of_kind
from test_sparse import LAUNCHES_MAX, SLACK_BYTES, TURN_TOKENS, layer_launches


class Pooled(unittest.TestCase):
    def test_a_turn_takes_the_same_launches_and_memory_after_any_history(self):
        for write, blocks in [(pooled_models.write_qwen, 192), (pooled_models.write_glm, 512)]:
            flags = f"--kv-blocks={blocks} --step-tokens=1024 --max-num-seqs=2"
            with self.subTest(write.__name__), tempfile.TemporaryDirectory() as folder, engine(
                "H100", flags
            ) as running:
                write(Path(folder))
                block_tokens = running.open(Path(folder)) // blocks
                warm_bytes, turns = running.peak_bytes, []
                for history in (about // block_tokens * block_tokens for about in (20_000, 100_000)):
                    running.step((1, TURN_TOKENS, history))
                    turns.append(running.step((1, TURN_TOKENS, history)))
                sparse_launches = layer_launches(turns[1])[-1]
                print(f"{write.__name__}: {turns[1].launches} launches, {sparse_launches} in a sparse layer")
                self.assertLess(sparse_launches, LAUNCHES_MAX)
                self.assertEqual(turns[0].launches, turns[1].launches)
                for kernel in ("index_scores", "topKPerRowPrefill"):
                    self.assertTrue(any(kernel in name for name in of_kind(turns[1].calls, "launch")), kernel)
                decode = running.decode(2, 70_000)
                self.assertEqual((decode.of("graph"), decode.blocking_uploads), (1, 0))
                self.assertLessEqual(running.peak_bytes - warm_bytes, SLACK_BYTES)
