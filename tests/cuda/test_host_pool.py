"""How a GPU node allocates, page-locks and protects its host KV pool, on the mock driver and the null device."""

from __future__ import annotations

import re
import tempfile
import unittest
from pathlib import Path

import null_device
from mock_driver import DATA, MockCluster, cluster, environment, goldens

MODEL = DATA / "tiny-llama-gqa-tied"
MIB = 1 << 20
POOL_BYTES = 192 * MIB
ONLY_ELF_HEADERS = 0x10
FLAGS = f"--threads=1 --kv-blocks=64 --kv-host-size={POOL_BYTES} --skip-fast-path-check"


def start(running: MockCluster, flags: str = "", **variables: str) -> int:
    """Starts a decode node, and gives its process id."""
    words = [*running.common, *FLAGS.split(), *flags.split()]
    return running.start_node("decode-1", words, environment() | variables).pid


def mappings(pid: int) -> list[tuple[str, int, int, bool]]:
    """Each mapping's first line, its size, its resident bytes, and whether a core dump leaves it out."""
    pattern = r"^([0-9a-f]+-.*?)\nSize: +(\d+).*?^Rss: +(\d+).*?^VmFlags:(.*?)$"
    found = re.findall(pattern, Path(f"/proc/{pid}/smaps").read_text(), re.MULTILINE | re.DOTALL)
    return [(line, int(size) << 10, int(rss) << 10, "dd" in flags.split()) for line, size, rss, flags in found]


class MockDriver(unittest.TestCase):
    def test_every_rank_populates_the_pool_and_leaves_it_out_of_core_dumps(self) -> None:
        with cluster(MODEL) as running:
            start(running, "--tensor-parallel-size=2")
            running.wait_until_ready()
            log = running.log("decode")
            self.assertRegex(log, r"(?s)host KV pool: allocating 192.0 MiB, \d+% done.*host KV pool: page-locking")
            pids = re.findall(r"rank loaded.*pid=(\d+)", log)
            self.assertEqual(len(pids), 2)
            for pid in pids:
                # The mock driver touches no page, and rank 0 has a second view that nothing populates.
                views = [view for view in mappings(int(pid)) if "millrace-kv" in view[0]]
                self.assertEqual(max(rss for _, _, rss, _ in views), POOL_BYTES)
                self.assertTrue(all(is_left_out for *_, is_left_out in views), views)
                self.assertEqual(int(Path(f"/proc/{pid}/coredump_filter").read_text(), 16), ONLY_ELF_HEADERS)
            running.check(goldens(MODEL))

    def test_core_dumps_leave_out_a_private_pool_and_the_buffers_of_its_disk(self) -> None:
        with cluster(MODEL) as running:
            pid = start(running, f"--kv-disk={running.folder}/kv --kv-disk-size=64MiB --kv-write-delay=0")
            running.wait_until_ready()

            def left_out() -> int:
                return sum(size for _, size, _, is_left_out in mappings(pid) if is_left_out)

            before = left_out()
            self.assertGreaterEqual(before, POOL_BYTES)
            running.check(goldens(MODEL))
            running.wait("a buffer that a core dump leaves out", lambda: left_out() > before + MIB)

    def test_the_cache_report_counts_the_host_pool_and_not_the_device(self) -> None:
        with cluster(MODEL) as running:
            start(running)
            running.wait_until_ready()
            running.check(goldens(MODEL))
            curve = running.query("cache report")["models"][0]["curve"]
            self.assertEqual([point["bytes"] for point in curve if point["factor"] == 1], [POOL_BYTES])

    def test_a_refused_registration_is_tried_again_in_smaller_pieces(self) -> None:
        with cluster(MODEL) as running:
            start(running, REGISTRATION_BYTES_MAX=str(5 * MIB))
            running.wait_until_ready()
            running.check(goldens(MODEL))

    def test_a_pool_that_the_driver_refuses_in_any_pieces_names_its_flag(self) -> None:
        with cluster(MODEL) as running:
            start(running, REGISTERED_BYTES_MAX=str(POOL_BYTES // 2))
            self.assertEqual(running.processes["decode-1"].exit_code(), 1)
            self.assertIn("even in pieces of 2 MiB; lower --kv-host-size", running.log("decode"))

    def test_a_default_pool_shrinks_to_what_the_driver_page_locks(self) -> None:
        with cluster(MODEL) as running:
            words = [*running.common, "--threads=1", f"--kv-cache-size={POOL_BYTES // 2}", "--skip-fast-path-check"]
            limit = {"REGISTERED_BYTES_MAX": str(POOL_BYTES * 3 // 4)}
            running.start_node("decode-1", words, environment() | limit)
            running.wait_until_ready()
            running.check(goldens(MODEL))

            curve = running.query("cache report")["models"][0]["curve"]
            [pool_bytes] = [point["bytes"] for point in curve if point["factor"] == 1]
            self.assertAlmostEqual(pool_bytes / POOL_BYTES, 0.9 * 3 / 4, delta=0.02)
            self.assertIn("limit of page-locked memory has cut the host KV pool", str(running.query("doctor")))


class NullDevice(unittest.TestCase):
    def test_the_limit_counts_each_rank_and_each_node_of_the_machine(self) -> None:
        model = Path(self.enterContext(tempfile.TemporaryDirectory()))
        small = {"num_hidden_layers": 1, "vocab_size": 1024, "eos_token_id": 1023}
        null_device.sparse_llama(model, null_device.LLAMA_8B | small)

        def largest_pool(flags: str) -> float:
            """In GiB, from the refusal of a pool that is too large."""
            with null_device.NullCluster() as running:
                common = [f"--model={model}", "--model-name=model"]
                running.start_coordinators(1, common)
                words = f"--device=cuda:0 --kv-blocks=64 --kv-host-size=1PB --enforce-eager {flags}".split()
                node = running.start_node("decode-1", common + words, null_device.environment("L4", running.folder))
                self.assertEqual(node.exit_code(), 1)
                [(number, unit)] = re.findall(r"allows at most ([\d.]+) ([MGT])iB", node.log())
                return float(number) * {"M": 1 / 1024, "G": 1.0, "T": 1024.0}[unit]

        alone = largest_pool("")
        # Each rank's process takes 1.2 GiB, and its registration 1% of the pool.
        self.assertAlmostEqual((largest_pool("--nodes-per-host=2") + 1.2) / (alone + 1.2), 0.5, delta=0.03)
        self.assertLess(largest_pool("--tensor-parallel-size=2"), (alone - 1.15) / 1.005)
