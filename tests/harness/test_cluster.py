"""The promises of cluster.py that no other test would miss: failures show logs, and nothing is left running."""

import os
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from cluster import BIN, DATA, Cluster, ClusterError, Process, reserve_port, wait_for

MOCK = "--coordinators 1 --prefill 0 --decode 1 --checksum-engine 0"
# Prints the ids of a program's child, a coordinator and a node, and waits to be killed.
OWNER = f"""
import signal
from cluster import *
with Process(["sh", "-c", "sleep 600 & echo ready $!; wait"]) as other:
    with local_cluster(BIN, DATA / "tiny-llama-gqa-tied", "{MOCK}") as cluster:
        status = cluster.query("cluster status")
        print("ready", other.ready(), status["members"][0]["pid"], status["nodes"][0]["pid"], flush=True)
        signal.pause()
"""


def runs(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


class Harness(unittest.TestCase):
    def test_a_failed_start_shows_the_end_of_the_log(self):
        with Cluster() as cluster, self.assertRaisesRegex(ClusterError, "(?s)ended with 2.*error: .*--absent"):
            cluster.up(DATA / "tiny-llama-gqa-tied", "--absent")

    def test_a_wait_ends_with_a_process_that_it_depends_on(self):
        with Cluster() as cluster:
            cluster.start_coordinators(1, ["--model", DATA / "tiny-llama-gqa-tied"])
            cluster.start_node("decode-1", "--model /absent")
            self.assertRaisesRegex(ClusterError, "(?s)decode-node ended with.*\n.*/absent", cluster.wait_until_ready)
            processes = list(cluster.processes.values())
        self.assertEqual([process for process in processes if runs(process.pid)], [])
        self.assertFalse(cluster.folder.exists())

    def test_nothing_outlives_an_owner_that_is_killed(self):
        with tempfile.TemporaryDirectory() as scratch:
            env = {**os.environ, "MILLRACE_BIN": str(BIN), "TMPDIR": scratch}
            with Process([sys.executable, "-Bc", OWNER], env, Path(__file__).parent) as owner:
                pids = owner.ready().split()
                self.assertEqual([runs(pid) for pid in pids], [True] * 3)
                owner.send_signal(signal.SIGKILL)
                wait_for("their end", lambda: not any(map(runs, pids)))

    def test_a_reserved_port_is_not_given_to_another_process(self):
        own = reserve_port()
        other = [sys.executable, "-Bc", "import cluster; print(cluster.reserve_port())"]
        self.assertNotIn(own, (reserve_port(), int(subprocess.check_output(other, cwd=Path(__file__).parent))))
