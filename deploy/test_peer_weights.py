"""Tests that nodes get their model from each other, with real processes and a mock Hub. Uses MILLRACE_BIN."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import time
import unittest
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dist
import mock_hub

BIN = Path(os.environ.get("MILLRACE_BIN", dist.CHECKOUT / "target/release")).resolve()
TINY = dist.CHECKOUT / "tests/data/tiny-llama-gqa-tied"
GGUF = dist.CHECKOUT / "tests/data/converted/tiny-gemma3-multimodal.gguf"
WEIGHTS = "model.safetensors"
# Missing for a process in another directory, as on another machine.
OWN = "/proc/self/cwd/own"
WAIT_MAX_S = 180
FROM_PEERS = "received weights from peers"


def free_port(kind: int) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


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
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.coordinators = ""

    def start(self, name: str, program: str, line: str, token: str = "hub-secret", cwd: str = ".") -> None:
        env = {"HOME": str(self.dir / name), "HF_ENDPOINT": self.hub.url, "HF_TOKEN": token, "CUDA_VISIBLE_DEVICES": ""}
        env |= {"OMP_WAIT_POLICY": "passive", "MILLRACE_PEER_WEIGHTS_TIMEOUT": str(WAIT_MAX_S)}
        with (self.dir / f"{name}.log").open("w") as log:
            command = [str(BIN / program), *line.split(), "--exit-with-parent"]
            process = subprocess.Popen(
                command, env=env, cwd=self.dir / cwd, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self.processes[name] = process
        self.addCleanup(self.stop, process, signal.SIGTERM if program == "millctl" else signal.SIGKILL)

    def stop(self, process: subprocess.Popen[bytes], number: int = signal.SIGKILL) -> None:
        with process:
            process.send_signal(number)
            process.wait(WAIT_MAX_S)

    def log(self, name: str) -> str:
        paths = [self.dir / f"{name}.log", *self.dir.glob(f"{name}/.local/state/millrace/node/logs/*")]
        return "".join(path.read_text() for path in paths)

    def until(self, what: str, done: Callable[[], Any]) -> Any:
        deadline = time.monotonic() + WAIT_MAX_S
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError, subprocess.CalledProcessError):
                if result := done():
                    return result
            time.sleep(0.2)
        self.fail(f"not in time: {what}\n" + "\n".join(f"{name}: {self.log(name)[-1500:]}" for name in self.processes))

    def await_log(self, name: str, words: str) -> str:
        """The rest of the line."""
        self.until(f"{name} says {words!r}", lambda: words in self.log(name) or self.processes[name].poll() is not None)
        self.assertIn(words, self.log(name))
        return self.log(name).split(words)[1].splitlines()[0]

    def millctl(self, line: str) -> str:
        command = [str(BIN / "millctl"), *line.split()]
        env = {"HOME": str(self.dir / "admin")}
        return subprocess.run(command, env=env, cwd=self.dir, capture_output=True, text=True, check=True).stdout

    def start_coordinators(self, count: int) -> list[str]:
        """They have no weights. Returns the URL of each."""
        (self.dir / "config").mkdir()
        shutil.copy(TINY / "config.json", self.dir / "config")
        self.millctl("certs init --cluster local --dir pki")
        addresses = [f"127.0.0.1:{free_port(socket.SOCK_DGRAM)}" for _ in range(count)]
        self.coordinators = ",".join(f"{number}={address}" for number, address in enumerate(addresses, 1))
        for number, address in enumerate(addresses, 1):
            name = f"coordinator-{number}"
            self.millctl(f"certs issue --dir pki --role coordinator --name {name}")
            own = f"--id {number} --name {name} --certs pki/{name} --dir {name}-data --listen {address}"
            common = f"--cluster local --peers {self.coordinators} --http 127.0.0.1:0 --serve tiny=config --dtype f32"
            self.start(name, "coordinator", f"{own} {common}")
        self.millctl("certs issue --dir pki --role admin --name operator")
        self.millctl(f"context add test --certs pki/operator --coordinators {self.coordinators} --use")
        ready = [json.loads(self.await_log(f"coordinator-{number + 1}", "ready ")) for number in range(count)]
        return [f"http://{line['http']}" for line in ready]

    def start_node(self, name: str, line: str, token: str = "hub-secret", node: str = "") -> None:
        node = node or name
        if not (self.dir / "pki" / node).exists():
            self.millctl(f"certs issue --dir pki --role decode --name {node}")
        own = f"--name {node} --certs pki/{node} --cluster local --coordinators {self.coordinators}"
        self.start(name, "decode-node", f"{own} --dtype f32 --threads 1 --kv-blocks 64 {line}", token)

    def status(self) -> Any:
        return json.loads(self.millctl("nodes list -o json"))

    def await_usable(self, *names: str) -> None:
        def are_usable() -> bool:
            return set(names) <= {node["name"] for node in self.status()["nodes"] if node["usable"]}

        self.until(f"{names} are usable", are_usable)

    def assert_answers(self, url: str, model: str) -> None:
        golden = json.loads((TINY / "golden.jsonl").read_text().splitlines()[0])
        body = {"model": model, "prompt": golden["prompt_ids"], "max_tokens": len(golden["output_ids"])}
        body |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True}

        def complete() -> Any:
            with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(body).encode(), WAIT_MAX_S) as response:
                return json.load(response)

        self.assertEqual(self.until("an answer", complete)["choices"][0]["token_ids"], golden["output_ids"])

    def test_four_joining_nodes_make_the_hub_serve_the_model_once_despite_an_election(self) -> None:
        urls, released = self.start_coordinators(3), threading.Event()
        self.addCleanup(released.set)
        self.hub.send = lambda body: body if body != self.files[WEIGHTS] or released.wait(WAIT_MAX_S) else b""
        names = [f"decode-{number}" for number in range(4)]
        for name in names:
            self.start_node(name, "--model org/tiny --model-name tiny")

        def waiting() -> list[str]:
            found = [name for name in names if "waiting for a source" in self.log(name)]
            return found if len(found) == 3 and WEIGHTS in self.hub.downloads else []

        others = self.until("one node downloads and three wait", waiting)
        leader = self.until("a leader", lambda: json.loads(self.millctl("members list -o json"))["leader"])
        self.stop(self.processes[leader])
        released.set()
        self.await_usable(*names)
        self.assertCountEqual(self.hub.downloads, self.files)
        self.assertEqual([name for name in names if FROM_PEERS in self.log(name)], others)
        [first] = set(names) - set(others)
        self.stop(self.processes[first])
        self.assert_answers(urls[int(leader[-1]) % 3], "tiny")

    def test_a_source_with_wrong_bytes_is_avoided_and_the_hub_steps_in(self) -> None:
        [url] = self.start_coordinators(1)
        self.start_node("damaged", "--model org/tiny --model-name tiny")
        self.await_usable("damaged")
        [weights] = self.dir.glob(f"damaged/.cache/huggingface/hub/*/snapshots/*/{WEIGHTS}")
        with weights.open("r+b") as file:
            file.seek(-4, os.SEEK_END)
            file.write(b"flip")
        self.start_node("second", "--model org/tiny --model-name tiny")
        self.await_usable("second")
        self.assertIn('source="damaged"', self.await_log("second", "sent wrong weights"))
        self.assertEqual(self.hub.downloads.count(WEIGHTS), 2)

        # Both hosts of a node, without a token, find the source that is right. A restart fetches nothing.
        group = "--model org/tiny --model-name tiny -pp 2 --nnodes 2 --master-addr 127.0.0.1"
        for is_first in (True, False):
            port = free_port(socket.SOCK_STREAM)
            for rank in range(2):
                self.start_node(f"host-{rank}", f"{group} --master-port {port} --node-rank {rank}", "", "group")
            self.await_log("host-0", "ready {")
            self.assertEqual([FROM_PEERS in self.log(f"host-{rank}") for rank in range(2)], [is_first] * 2)
            for name in ("host-0", "host-1") if is_first else ("damaged", "second"):
                self.stop(self.processes[name])
        self.assert_answers(url, "tiny")
        self.assertEqual(self.hub.downloads.count(WEIGHTS), 2)

    def join(self, model: str, more: str = "") -> None:
        """Serves `model`, and joins from a machine that has no token and no copy."""
        self.start("first", "millctl", f"serve {model} --listen 127.0.0.1:0 --http 127.0.0.1:0 --dir cluster {more}")
        self.await_log("first", "ready http")
        command = self.await_log("first", "  millctl join ")
        (self.dir / "second").mkdir()
        self.start(
            "second",
            "millctl",
            f"join {command} --peer-weights-timeout {1 if more else WAIT_MAX_S}",
            token="",
            cwd="second",
        )

    def test_a_machine_joins_a_gated_gguf_model_without_the_token(self) -> None:
        self.join("org/gguf:F32")
        self.await_log("second", " joined")
        self.assertIn(FROM_PEERS, self.log("second"))
        self.assertEqual(self.hub.downloads, ["F32/tiny-F32.gguf"])
        listed = json.loads(self.millctl("model list --download-dir second/.cache/huggingface/hub -o json"))["models"]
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

    def test_a_cluster_can_keep_its_weights_to_itself(self) -> None:
        shutil.copytree(TINY, self.dir / "own")
        self.join(OWN, "--no-peer-weights")
        self.assertEqual(self.processes["second"].wait(WAIT_MAX_S), 2)
        self.assertRegex(self.log("second"), "(?s)cannot get --model auto from other nodes.*join --model PATH")
