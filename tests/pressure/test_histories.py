"""Sessions keep their gateway and their history, and the control plane has no fixed ceiling."""

import asyncio
import re
import time
from pathlib import Path

from common import ClusterTest, pressure

TOKENS = 20_000
TIMING = "llama-8b,device=h100,time-scale=0.2"


def raft_bytes(pid):
    """What the log's threads have written."""
    threads = [thread for thread in Path(f"/proc/{pid}/task").iterdir() if "raft" in (thread / "comm").read_text()]
    assert threads, "no thread is named after Raft"
    return sum(int(re.search(r"wchar: (\d+)", (thread / "io").read_text())[1]) for thread in threads)


class Histories(ClusterTest):
    def turn(self, session, tokens, has_id=True):
        """Gives the cached tokens."""
        headers = {"x-session-id": f"a{session}"} if has_id else {}
        url = f"{self.cluster.url}/v1/chat/completions"
        reply = asyncio.run(pressure.post(url, pressure.chat(session, tokens, 4), headers))
        self.assert_served([reply])
        return int(re.search(r'"cached_tokens":(\d+)', reply.text)[1])

    def test_paused_sessions_outlive_a_drain_and_a_stop(self):
        flags = "--checksum-engine 0 --kv-blocks 8000"
        pressure.three_gateways(self.cluster, self.model, "decode-1 decode-2 decode-3", flags, TIMING)
        for node in "decode-2", "decode-3":
            self.cluster.millctl(f"nodes cordon {node}")
        self.until_metric("millrace_node_usable", 3)
        for session in range(4):
            self.turn(session, TOKENS - 700)
            self.turn(session, TOKENS)
        self.until_metric("millrace_working_set_sessions", 0)
        for node in "decode-2", "decode-3":
            self.cluster.millctl(f"nodes uncordon {node}")

        self.cluster.millctl("nodes drain decode-1")
        pressure.stall([self.cluster.processes["decode-2"].pid], 2)
        printed = self.cluster.millctl("nodes drain decode-1 --wait")
        self.assertRegex(printed, r"4 moved \(80\d{3} tokens\), 0 stay behind")
        self.cluster.stop("decode-1")
        self.assertEqual(self.cluster.processes["decode-3"].stop(), 0)
        self.cluster.stop("decode-3")

        self.cluster.wait_until_ready()
        for session in range(4):
            self.assertGreaterEqual(self.turn(session, TOKENS + 700), TOKENS)

    def test_a_history_that_enters_a_large_pool_writes_little_to_raft(self):
        pressure.three_gateways(self.cluster, self.model, "decode-1", "--checksum-engine 0 --kv-blocks 17000")
        pid = self.cluster.processes["coordinator-1"].pid
        for session in range(19):
            self.turn(session, 30_000, has_id=False)

        before = raft_bytes(pid)
        for session in range(5):
            self.assertEqual(self.turn(session, 30_000, has_id=False), 0)
        time.sleep(0.5)
        self.assertLess((raft_bytes(pid) - before) / 5, 10_000)


class Ceiling(ClusterTest):
    cap_mib = 2048

    def test_a_gateway_holds_as_many_requests_as_its_memory_allows(self):
        gateway, *_ = pressure.three_gateways(
            self.cluster, self.model, "decode-1", "--checksum-engine 0 --kv-blocks 4096", "llama-8b,time-scale=40"
        )
        pressure.allow_many_files()

        async def run():
            url = f"{gateway}/v1/chat/completions"
            tasks = [asyncio.ensure_future(pressure.post(url, pressure.chat(seed, 8, 9000))) for seed in range(6000)]
            await asyncio.to_thread(self.until_metric, "millrace_requests_running", len(tasks))
            self.assertEqual([task.result().outcome() for task in tasks if task.done()], [])

        asyncio.run(run())
