"""Tests that nodes get their model from each other, with real processes and a mock Hub. Uses MILLRACE_BIN."""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
import tempfile
import threading
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/harness"))

import client
import dist
import mock_hub
from cluster import BIN, Cluster, reserve_port

TINY = dist.CHECKOUT / "tests/data/tiny-llama-gqa-tied"
GGUF = dist.CHECKOUT / "tests/data/converted/tiny-gemma3-multimodal.gguf"
WEIGHTS = "model.safetensors"
# Missing for a process in another directory, as on another machine.
OWN = "/proc/self/cwd/own"
WAIT_MAX_S = 180
FROM_PEERS = "received weights from peers"


class PeerWeights(unittest.TestCase):
    """Each process has a home of its own, and so a cache of its own."""

    def setUp(self) -> None:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.dir = Path(scratch.name)
        self.hub = mock_hub.Hub("127.0.0.1", "hub-secret")
        self.addCleanup(self.hub.close)
        self.files = {name: (TINY / name).read_bytes() for name in ("config.json", WEIGHTS)}
        self.hub.repositories.update({"org/tiny": self.files, "org/gguf": {"F32/tiny-F32.gguf": GGUF.read_bytes()}})
        env = {"HOME": str(self.dir / "admin"), "HF_ENDPOINT": self.hub.url, "CUDA_VISIBLE_DEVICES": ""}
        env |= {"OMP_WAIT_POLICY": "passive", "MILLRACE_PEER_WEIGHTS_TIMEOUT": str(WAIT_MAX_S)}
        self.cluster = Cluster(BIN, env, self.dir)
        self.addCleanup(self.cluster.close)

    def machine(self, name: str, token: str = "hub-secret") -> dict[str, str]:
        return {"HOME": str(self.dir / name), "HF_TOKEN": token}

    def log(self, name: str) -> str:
        paths = self.dir.glob(f"{name}/.local/state/millrace/node/logs/*")
        return self.cluster.log(name) + "".join(path.read_text() for path in paths)

    def await_log(self, name: str, words: str) -> str:
        """The rest of the line."""
        return self.cluster.wait(f"{words!r} from {name}", lambda: re.search(f"{words}(.*)\n", self.log(name)))[1]

    def start_coordinators(self, count: int) -> list[str]:
        """They have no weights. Returns the URL of each."""
        (self.dir / "config").mkdir()
        shutil.copy(TINY / "config.json", self.dir / "config")
        return self.cluster.start_coordinators(count, "--serve tiny=config --dtype f32")

    def start_node(self, name: str, line: str = "", token: str = "hub-secret", node: str = "") -> None:
        flags = f"--model org/tiny --model-name tiny --dtype f32 --threads 1 --kv-blocks 64 {line}"
        self.cluster.start_node(node or name, flags, self.machine(name, token), host=name)

    def await_usable(self, *names: str) -> None:
        def are_usable() -> bool:
            return set(names) <= {node["name"] for node in self.cluster.query("nodes list")["nodes"] if node["usable"]}

        self.cluster.wait(f"usable {names}", are_usable)

    def assert_answers(self, url: str, model: str) -> None:
        golden = json.loads((TINY / "golden.jsonl").read_text().splitlines()[0])
        body = {
            **client.GREEDY,
            "model": model,
            "prompt": golden["prompt_ids"],
            "max_tokens": len(golden["output_ids"]),
        }

        def answer() -> str:
            status, text = client.fetch(f"{url}/v1/completions", body)
            return text if status == 200 else ""

        choices = json.loads(self.cluster.wait("an answer", answer))["choices"]
        self.assertEqual(choices[0]["token_ids"], golden["output_ids"])

    def test_four_joining_nodes_make_the_hub_serve_the_model_once_despite_an_election(self) -> None:
        urls, released = self.start_coordinators(3), threading.Event()
        self.addCleanup(released.set)
        self.hub.send = lambda body: body if body != self.files[WEIGHTS] or released.wait(WAIT_MAX_S) else b""
        names = [f"decode-{number}" for number in range(4)]
        for name in names:
            self.start_node(name)

        def waiting() -> list[str]:
            found = [name for name in names if "waiting for a source" in self.log(name)]
            return found if len(found) == 3 and WEIGHTS in self.hub.downloads else []

        others = self.cluster.wait("one node downloads and three wait", waiting)
        leader = self.cluster.wait("a leader", lambda: self.cluster.query("members list")["leader"])
        self.cluster.stop(leader)
        released.set()
        self.await_usable(*names)
        self.assertCountEqual(self.hub.downloads, self.files)
        self.assertEqual([name for name in names if FROM_PEERS in self.log(name)], others)
        [first] = set(names) - set(others)
        self.cluster.stop(first)
        self.assert_answers(urls[int(leader[-1]) % 3], "tiny")

    def test_a_source_with_wrong_bytes_is_avoided_and_the_hub_steps_in(self) -> None:
        [url] = self.start_coordinators(1)
        self.start_node("damaged")
        self.await_usable("damaged")
        [weights] = self.dir.glob(f"damaged/.cache/huggingface/hub/*/snapshots/*/{WEIGHTS}")
        with weights.open("r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(b"flip")
        self.start_node("second")
        self.await_usable("second")
        self.assertIn('source="damaged"', self.await_log("second", "sent wrong weights"))
        self.assertEqual(self.hub.downloads.count(WEIGHTS), 2)

        # Both hosts of a node, without a token, find the source that is right. A restart fetches nothing.
        group = "-pp 2 --nnodes 2 --master-addr 127.0.0.1"
        for is_first in (True, False):
            port = reserve_port()
            for rank in range(2):
                self.start_node(f"host-{rank}", f"{group} --master-port {port} --node-rank {rank}", "", "group")
            self.cluster.processes["host-0"].ready()
            self.assertEqual([FROM_PEERS in self.log(f"host-{rank}") for rank in range(2)], [is_first] * 2)
            for name in ("host-0", "host-1") if is_first else ("damaged", "second"):
                self.cluster.stop(name)
        self.assert_answers(url, "tiny")
        self.assertEqual(self.hub.downloads.count(WEIGHTS), 2)

    def join(self, model: str, more: str = "", flags: str = "", token: str = "") -> None:
        """Serves `model`, and joins from a machine that has no token and no copy."""
        serve = f"millctl serve {model} --listen 127.0.0.1:0 --http 127.0.0.1:0 --dir cluster {more}"
        self.cluster.spawn("first", serve, self.machine("first")).ready()
        command = self.await_log("first", "  millctl join ")
        (self.dir / "second").mkdir()
        timeout_s = 1 if "--no-peer-weights" in more else WAIT_MAX_S
        join = f"millctl join {command} --peer-weights-timeout {timeout_s} {flags}"
        self.cluster.spawn("second", join, self.machine("second", token), self.dir / "second")

    def test_a_machine_joins_a_gated_gguf_model_without_the_token(self) -> None:
        self.join("org/gguf:F32")
        self.await_log("second", " joined")
        self.assertIn(FROM_PEERS, self.log("second"))
        # The first machine reads the header, and then the file. The second asks for neither.
        self.assertEqual(self.hub.downloads, ["F32/tiny-F32.gguf"] * 2)
        listed = self.cluster.query("model list --download-dir second/.cache/huggingface/hub")["models"]
        self.assertEqual([(model["name"], model["commit"]) for model in listed], [("org/gguf:F32", self.hub.COMMIT)])
        self.assertEqual(Path(listed[0]["path"]).read_bytes(), GGUF.read_bytes())
        files = [path for path in (self.dir / "second").rglob("*") if path.is_file()]
        self.assertEqual([path for path in files if b"hub-secret" in path.read_bytes()], [])

    def test_a_machine_joins_a_model_that_is_a_path_on_the_first(self) -> None:
        shutil.copytree(TINY, self.dir / "own")
        self.join(OWN)
        self.await_log("second", " joined")
        [snapshot] = self.dir.glob("second/.cache/huggingface/hub/models--millrace-peers--own/snapshots/*")
        self.assertEqual({path.name: path.read_bytes() for path in snapshot.iterdir()}, self.files)

    def test_a_served_name_that_is_an_id_stands_for_a_path_that_the_machine_lacks(self) -> None:
        shutil.copytree(TINY, self.dir / "own")
        self.join(OWN, "--no-peer-weights --served-model-name org/tiny", "--model org/tiny", "hub-secret")
        self.await_log("second", " joined")
        self.assertIn(WEIGHTS, self.hub.downloads)

    def test_a_served_name_that_the_hub_lacks_comes_from_peers(self) -> None:
        shutil.copytree(TINY, self.dir / "own")
        self.join(OWN, "--served-model-name org/private", "--model org/private")
        self.await_log("second", " joined")
        self.assertIn(FROM_PEERS, self.log("second"))

    def test_a_cluster_can_keep_its_weights_to_itself(self) -> None:
        shutil.copytree(TINY, self.dir / "own")
        self.join(OWN, "--no-peer-weights")
        self.assertEqual(self.cluster.processes["second"].exit_code(), 2)
        self.assertRegex(self.log("second"), "(?s)cannot get --model auto from other nodes.*join --model PATH")
