"""Upgrades from the newest release, by the steps of docs/upgrades.md. MILLRACE_PREVIOUS_BIN names its programs."""

import os
import shutil
import sys
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import BIN, DATA, Cluster, copy_model, reserve_port

RELEASED = Path(os.environ["MILLRACE_PREVIOUS_BIN"]).resolve()
PROMPT = list(range(5, 205))
WHOLE_BLOCKS = 192
NODES = ("prefill-1", "decode-1")
DISK = "--kv-write-delay=0 --kv-disk-size=64MiB"


class Upgrade(unittest.TestCase):
    def setUp(self):
        # The release is built without optimisation, and its AVX-512 kernels then overflow the default stack.
        self.cluster = Cluster(RELEASED, {**os.environ, "RUST_MIN_STACK": str(64 << 20)})
        self.addCleanup(self.cluster.close)
        self.model = copy_model(self.cluster.folder / "model", 512, "tiny-llama-gqa-tied", "byte-tokenizer")
        self.cluster.env.update(
            {name: str(self.cluster.folder / name) for name in ("XDG_CACHE_HOME", "XDG_STATE_HOME")}
        )
        self.key = "EMPTY"

    def start_cluster(self):
        serving = f"--model={self.model} --model-name=model --dtype=f32"
        self.cluster.start_coordinators(3, f"{serving} --route=split")
        for name in NODES:
            disk = f"--kv-disk={self.cluster.folder / name} {DISK}"
            self.cluster.start_node(name, f"{serving} --threads=1 --kv-blocks=256 {disk}")
        self.cluster.wait_until_ready()

    def stop(self, *names):
        for name in names:
            self.assertEqual(self.cluster.processes[name].stop(), 0, self.cluster.processes[name].tail())
            self.cluster.stop(name)

    def start(self, binaries, *names):
        """With the flags that each had before."""
        self.cluster.binaries = binaries
        for name in names:
            self.cluster.processes[name] = self.cluster.starters[name]()

    def complete(self, model):
        """The tokens, and how many of the prompt were cached."""
        body = {**client.GREEDY, "model": model, "prompt": PROMPT, "max_tokens": 8}
        answer = client.ask(f"{self.cluster.url}/v1/completions", body, {"Authorization": f"Bearer {self.key}"})
        return answer["choices"][0]["token_ids"], answer["usage"]["prompt_tokens_details"]["cached_tokens"]

    def requests_of(self, tenant):
        rows = self.cluster.query("usage --by tenant")["rows"]
        return sum(row["requests"] for row in rows if row["tenant"] == tenant)

    def store_data(self):
        """A tenant with usage and KV, a setting, and an adapter whose directory is gone. Gives the answers."""
        self.key = self.cluster.query("tenants create acme --weight 3")["key"]
        self.cluster.millctl("config set slo.tpot_ms=57000")
        trainer = shutil.copytree(DATA / "lora/plain", self.cluster.folder / "trainer")
        self.cluster.millctl(f"lora add policy {trainer}")
        shutil.rmtree(trainer)

        headers = {"Authorization": f"Bearer {self.key}"}
        self.cluster.wait(
            "the adapter", lambda: "policy" in client.fetch(f"{self.cluster.url}/v1/models", None, headers)[1]
        )
        answers = {model: self.complete(model)[0] for model in ("model", "policy")}
        self.assertNotEqual(answers["model"], answers["policy"])
        return answers

    def check_data(self, answers):
        self.cluster.wait("the old usage", lambda: self.requests_of("acme") == len(answers))
        self.assertEqual(self.complete("model"), (answers["model"], WHOLE_BLOCKS))
        self.assertEqual(self.complete("policy")[0], answers["policy"])
        self.cluster.wait("the new usage", lambda: self.requests_of("acme") == 2 * len(answers))

        tenants = self.cluster.query("tenants list --fresh")["tenants"]
        self.assertEqual([tenant["weight"] for tenant in tenants if tenant["name"] == "acme"], [3])
        changes = self.cluster.query("config diff --fresh")["changes"]
        self.assertEqual({change["key"]: change["new"] for change in changes}, {"slo.tpot_ms": 57000})
        self.assertEqual(self.cluster.query("cluster status --fresh")["cluster_version"], 8)

    def test_a_cluster_starts_on_the_same_directories(self):
        self.start_cluster()
        answers = self.store_data()
        self.cluster.millctl(f"snapshot save {self.cluster.folder / 'before-upgrade.mr'}")
        names = list(self.cluster.processes)

        self.stop(*reversed(names))
        self.start(BIN, *names)
        self.cluster.wait_until_ready()
        self.check_data(answers)

    def test_serve_starts_on_the_same_state(self):
        port = reserve_port()
        self.cluster.url = f"http://127.0.0.1:{port}"
        flags = f"--served-model-name=model --dtype=f32 --host=127.0.0.1 --port={port} --threads=1 --kv-blocks=256"
        self.cluster.spawn("millctl", f"millctl serve {self.model} {flags} {DISK}", self.cluster.admin).ready()
        answers = self.store_data()

        self.stop("millctl")
        self.start(BIN, "millctl")
        self.cluster.processes["millctl"].ready()
        self.check_data(answers)

    def test_a_mixed_cluster_is_refused_and_loses_nothing(self):
        self.start_cluster()
        answers = self.store_data()

        # An operator begins a rolling upgrade.
        early = ("decode-1", "coordinator-3")
        self.stop(*early)
        self.start(BIN, *early)
        for name in early:
            self.cluster.wait(
                f"the refusal in the log of {name}", lambda n=name: "docs upgrades" in self.cluster.log(n)
            )
        self.stop("coordinator-3")
        with self.assertRaisesRegex(ChildProcessError, r"(?s)protocol.*\b7\b"):
            self.cluster.millctl("tenants list")

        # The new coordinator has written nothing that its release cannot read.
        self.start(RELEASED, "coordinator-3")
        self.cluster.wait("the old coordinator", lambda: client.fetch(self.readyz("coordinator-3"))[0] == 200)

        names = sorted(self.cluster.processes)
        self.stop(*reversed(names))
        self.start(BIN, *names)
        self.cluster.wait_until_ready()
        self.check_data(answers)

    def readyz(self, name):
        return f"{self.cluster.processes[name].url('health')}/readyz"
