"""Qwen4 and GLM-5.3-Flash: an agent's turn on the null device, and the n-gram table on the mock driver."""

from __future__ import annotations

import subprocess
import tempfile
import unittest
from pathlib import Path

import pooled_models
from counts import engine
from mock_driver import DATA, cluster, goldens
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


def mapped_tables(pid):
    """For a process and each of its descendants, the inodes of the shared tables that it has mapped."""
    process = Path(f"/proc/{pid}")
    yield {line.split()[4] for line in (process / "maps").read_text().splitlines() if "millrace-table" in line}
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True, check=False).stdout
    for child in children.split():
        yield from mapped_tables(child)


class NgramTable(unittest.TestCase):
    def test_the_ranks_of_a_host_read_one_table(self):
        model = DATA / "tiny-qwen4-moe-multimodal"
        two = "--tensor-parallel-size=2"
        for ranks, flags in [(1, ""), (2, two), (4, f"{two} --data-parallel-size=2 --enable-expert-parallel")]:
            with self.subTest(flags), cluster(model) as running:
                node = running.start("decode", f"--kv-blocks=16 {flags}")
                running.wait_until_ready(further_ranks=ranks // 4)
                running.check(goldens(model))
                gpu = running.query("nodes list")["nodes"][0]["gpu"]
                self.assertLessEqual({"kernels", "graphs"}, set(gpu["fast_paths"]), gpu)

                tables = list(mapped_tables(node.pid))
                self.assertEqual(tables, [tables[0]] * ranks)
                self.assertEqual(len(tables[0]), ranks > 1)
