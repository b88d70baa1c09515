"""A start that hangs ends and names its phase, and a slow one goes on. On the null device."""

from __future__ import annotations

import contextlib
import os
import re
import sys
import time
import unittest
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import ANY_PORT, DATA, ClusterError, reserve_port
from null_device import NullCluster, environment
from test_mock_driver import gpu_check

LLAMA = DATA / "tiny-llama-heads-128"
EXPERTS = DATA / "tiny-qwen3-moe"
TIMEOUT_S = 4
FLAGS = f"--device=cuda:0 --kv-blocks=64 --max-num-seqs=2 --startup-timeout={TIMEOUT_S}"
TWO = "--tensor-parallel-size=2"
GROUP = "--data-parallel-size=2 --enable-expert-parallel"
FOR_EVER = f"1,{2**31 - 1}"
SPINS = {"NULL_DEVICE_SPINS": "1"}
ADVICE = ("NCCL_DEBUG", "--enforce-eager")


def hang(call: str, device: int) -> dict[str, str]:
    return {"NULL_DEVICE_DELAYS": f"{call},{device},{FOR_EVER}"}


@contextlib.contextmanager
def up(flags: str, fault: dict[str, str], model: Path = LLAMA) -> Iterator[NullCluster]:
    with NullCluster() as running:
        flags = f"--model-name=model --coordinators=1 --prefill=0 --decode=1 {FLAGS} {flags}"
        running.up(model, flags, environment("L4", running.folder) | fault)
        yield running


class Hangs(unittest.TestCase):
    def assert_ends(self, flags, fault, cause, words=(), model=LLAMA):
        with self.assertRaises(ClusterError) as raised, up(flags, fault, model):
            pass
        report = str(raised.exception)
        self.assertIn("decode-1 died (exit status: 1)", report)
        lines = re.findall(f"decode-node .*{cause}.*", report)
        self.assertTrue(lines, report)
        for word in words:
            self.assertIn(word, lines[0])

    def test_a_first_collective_that_spins_is_named_by_readyz_and_ends_all_ranks(self):
        with NullCluster() as running:
            running.start_coordinators(1, [f"--model={LLAMA}"])
            health = f"127.0.0.1:{reserve_port()}"
            own = [word.replace(ANY_PORT, health) for word in running.member("decode", "decode-1")]
            words = ["decode-node", f"--coordinators={running.peers}", f"--model={LLAMA}", *own, *FLAGS.split(), TWO]
            env = environment("L4", running.folder) | hang("ncclCommInitRankConfig", 0) | SPINS
            node = running.spawn("decode-1", words, env)
            reason = "loading the model: connecting the ranks"
            running.wait("the phase", lambda: reason in str(client.fetch(f"http://{health}/readyz")))
            self.assertEqual(client.fetch(f"http://{health}/livez")[0], 200)
            self.assertEqual(node.exit_code(), 1)
            self.assertIn("startup phase: connecting the ranks", node.log())
            self.assertRegex(
                node.log(), r"no progress for \d+ s while connecting the ranks.*NCCL_DEBUG.*--enforce-eager"
            )
            ranks = [path.name for path in running.folder.glob("[0-9]*")]
            self.assertEqual(len(ranks), 2)
            running.stop("decode-1")
            running.wait("the ranks' end", lambda: not any(map(is_running, ranks)))

    def test_millctl_reports_a_first_collective_that_hangs_on_another_rank(self):
        self.assert_ends(TWO, hang("ncclCommInitRankConfig", 1), "while connecting the ranks", ADVICE)

    def test_a_capture(self):
        for flags, device in [("", 0), (TWO, 1)]:
            with self.subTest(flags):
                self.assert_ends(flags, hang("cudaStreamBeginCapture", device), "while capturing CUDA graphs", ADVICE)

    def test_a_collective_of_the_warm_up(self):
        self.assert_ends(TWO, hang("ncclAllReduce", 1), "rank 0: .* while warming up", ADVICE)

    def test_a_wait_that_spins_in_the_startup_check_ends_after_one_timeout(self):
        fault = hang("upload", 0) | SPINS | {"MILLRACE_SKIP_FAST_PATH_CHECK": "false"}
        self.assert_ends("", fault, f"no progress for {TIMEOUT_S} s while checking the fast paths")

    def test_the_driver(self):
        self.assert_ends("", hang("cuInit", 0), "while opening the device", ["nvidia-smi"])

    def test_the_rank_that_hangs_reports_and_not_those_that_wait_for_it(self):
        self.assert_ends(TWO, hang("upload", 1), "rank 1: .* while loading the weights")
        self.assert_ends(GROUP, hang("upload", 1), "data-parallel rank 1: .* while loading the weights", model=EXPERTS)

    def test_gpu_check_writes_its_report(self):
        with NullCluster() as running:
            env = os.environ | environment("L4", running.folder) | hang("ncclCommInitRankConfig", 1)
            # The check of each rank alone would fail on this device, after a long time.
            flags = (
                f"{TWO} --startup-timeout={TIMEOUT_S} --no-speed --models={LLAMA} --disable-fast-paths=kernels,flash"
            )
            done, report = gpu_check(flags, env | {"NULL_DEVICE_DOWNLOADS_ZEROS": "1"})
        self.assertEqual(done.returncode, 1)
        errors = [check["error"] for check in report["checks"] if "on 2 ranks" in check["check"]]
        self.assertEqual(["while connecting the ranks" in error for error in errors], [True, True], errors)


class SlowStarts(unittest.TestCase):
    """Each delay lasts longer than twice the timeout, which is the limit of a rank that waits."""

    def assert_serves(self, flags, fault, model=LLAMA):
        with up(flags, fault, model) as running:
            self.assertEqual(running.complete([5, 6, 7], 4)["completion_tokens"], 4)
            return re.findall("startup phase: (.*)", running.log("decode"))

    def test_a_slow_load_on_one_rank(self):
        slow = {"NULL_DEVICE_DELAYS": "upload,1,12,1000"}
        phases = self.assert_serves(TWO, slow)
        expected = ["connecting the ranks", "loading the weights", "waiting for other ranks", "warming up"]
        self.assertEqual(phases[phases.index(expected[0]) :][:5], [*expected, "capturing CUDA graphs"])
        self.assert_serves(GROUP, slow, EXPERTS)

    def test_the_deadline_ends_with_the_start(self):
        with up(TWO, {}) as running:
            time.sleep(2 * TIMEOUT_S + 1)
            self.assertEqual(running.complete([5, 6, 7], 4)["completion_tokens"], 4)
            self.assertNotIn("no progress", running.log("decode"))

    def test_a_host_that_comes_late(self):
        with NullCluster() as running:
            model = [f"--model={LLAMA}", "--model-name=model"]
            running.start_coordinators(1, model)
            hosts = f"--pipeline-parallel-size=2 --nnodes=2 --master-addr=127.0.0.1 --master-port={reserve_port()}"
            flags = [*model, TWO, *hosts.split(), "--kv-blocks=64", f"--startup-timeout={TIMEOUT_S}"]
            leader = running.start_node("decode-1", [*flags, "--node-rank=0"])
            running.wait("the wait", lambda: "startup phase: waiting for other hosts" in leader.log())
            time.sleep(2 * TIMEOUT_S + 1)
            running.start_node("decode-1", [*flags, "--node-rank=1"], host="follower")
            running.wait_until_ready()
            self.assertEqual(running.complete([5, 6, 7], 4)["completion_tokens"], 4)

    def test_one_long_compile_in_the_driver(self):
        self.assert_serves(TWO, {"NULL_DEVICE_DELAYS": f"cuModuleLoadData,0,1,{3000 * TIMEOUT_S}"} | SPINS)


def is_running(pid: str) -> bool:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    return False
