"""KV transfers through the shared memory of two real nodes, with faults in the middle of the copy."""

import contextlib
import itertools
import os
import random
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import ClusterTest, client, pressure

sys.path.append(str(Path(__file__).resolve().parents[1] / "load"))

import mock_cluster

# Pages have 64 KiB, and the prompt has 128 MiB of them.
LAYERS, HEAD_DIM, PROMPT_TOKENS = 8, 256, 16_384
PROMPT = random.Random(1).choices(range(3, 300), k=PROMPT_TOKENS)
# A node's data connections have used this much CPU time when about a tenth of the prompt is copied.
MID_COPY_S = 0.005


def copy_seconds(pid):
    threads = [thread for thread in Path(f"/proc/{pid}/task").iterdir() if name_of(thread).startswith("lane-")]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9


def name_of(thread):
    with contextlib.suppress(OSError):
        return (thread / "comm").read_text()
    return ""


class SharedMemory(ClusterTest):
    def start(self, flags="", prompt=PROMPT):
        """Afterwards only the prefill node has the prompt, so its next KV transfer runs at full speed."""
        model = self.cluster.folder / "wide"
        mock_cluster.write_model(model, 2 * PROMPT_TOKENS, LAYERS, HEAD_DIM)
        served = f"--model={model} --served-model-name=model --block-size=64"
        self.cluster.start_coordinators(1, f"{served} --route=split")
        node = f"{served} {mock_cluster.MOCK_ENGINE} --kv-blocks=600 --step-tokens={PROMPT_TOKENS} --pin-role {flags}"
        for name in ("prefill-1", "decode-1"):
            self.cluster.start_node(name, node)
        self.cluster.wait_until_ready()

        self.prompt = prompt
        self.right = self.ask()["choices"]
        self.evict()

    def ask(self):
        return client.complete(self.cluster.url, self.prompt, 2)

    def evict(self):
        self.cluster.millctl("cache evict --all --node decode-1")

    def attempts(self, answer):
        self.assertEqual(answer["choices"], self.right)
        return self.cluster.query(f"requests show {answer['id']}")["requests"][0]["attempts"]

    def transport(self):
        answer = self.ask()
        return self.cluster.wait("the transfer's report", lambda: self.attempts(answer)[-1]["transfer"])["transport"]

    def ask_with(self, name, fault):
        """Calls `fault` with the node's process when that is in the middle of its copy."""
        pid = self.cluster.processes[name].pid
        before = copy_seconds(pid)
        with ThreadPoolExecutor(1) as pool:
            answer = pool.submit(self.ask)
            while copy_seconds(pid) < before + MID_COPY_S and not answer.done():
                time.sleep(0.001)
            self.assertFalse(answer.done(), "the fault came too late")
            fault(pid)
            return self.attempts(answer.result())

    def test_the_record_and_doctor_name_the_transport(self):
        self.start(prompt=PROMPT[:300])
        self.assertEqual(self.transport(), "shared_memory")
        self.assertIn("shared memory from prefill-1 to decode-1", self.cluster.millctl("doctor", (0, 3)))

        self.cluster.stop("decode-1")
        self.cluster.env["MILLRACE_KV_TRANSPORT"] = "quic"
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.assertEqual(self.transport(), "quic")
        self.assertNotIn("shared memory", self.cluster.millctl("doctor", (0, 3)))

    def test_the_sender_is_killed_in_mid_copy(self):
        self.start()
        self.recovers_from("prefill-1", None)

    def test_the_receiver_is_killed_or_either_side_stopped_in_mid_copy(self):
        self.start()
        for name, stop_s in [*itertools.product(("decode-1", "prefill-1"), (0.5, 3)), ("decode-1", None)]:
            with self.subTest(name=name, stop_s=stop_s):
                self.recovers_from(name, stop_s)

    def recovers_from(self, name, stop_s):
        """Stops a node for so long, or kills it. The answer is right, and later KV transfers take the ring again."""

        def fault(pid):
            if stop_s:
                return pressure.stall([pid], stop_s)
            os.kill(pid, signal.SIGKILL)
            self.cluster.stop(name)
            self.cluster.restart_stopped()

        self.ask_with(name, fault)
        self.cluster.wait_until_ready()
        self.cluster.wait("a KV transfer again", self.is_disaggregated)
        self.evict()
        self.assertEqual(self.transport(), "shared_memory")
        self.evict()

    def is_disaggregated(self):
        [*_, last] = self.attempts(self.ask())
        return (last["prefill"], last["decode"]) == ("prefill-1", "decode-1")

    def test_nonsense_in_the_ring_fails_the_transfer_and_not_the_answer(self):
        self.start()
        sender = self.cluster.processes["prefill-1"].pid
        maps = Path(f"/proc/{sender}/maps").read_text().splitlines()
        [ring] = [line.split()[0] for line in maps if "millrace-kv" in line and " rw-s " in line]
        start, end = (int(address, 16) for address in ring.split("-"))

        def scribble(receiver):
            """While the receiver stands still, the sender fills the ring."""
            os.kill(receiver, signal.SIGSTOP)
            time.sleep(0.2)
            with open(f"/proc/{sender}/mem", "r+b", buffering=0) as memory:
                memory.seek(start)
                memory.write(os.urandom(end - start))
            os.kill(receiver, signal.SIGCONT)

        self.assertEqual(self.ask_with("decode-1", scribble)[0]["outcome"], "integrity")
