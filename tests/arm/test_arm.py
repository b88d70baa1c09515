"""ARM programs in qemu: the kernels' tests, and nodes that share a cluster with x86 nodes. `make test-arm` runs this.

Emulation shows neither speed nor ARM's weaker memory ordering. Its 64 KiB pages are not the kernel's.
"""

import functools
import json
import os
import shlex
import subprocess
import sys
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import CHECKOUT, DATA, Cluster

TOOLS = Path.home() / ".cache/millrace/aarch64"
QEMU = {"QEMU_LD_PREFIX": "/usr/aarch64-linux-gnu", "MILLRACE_EMULATOR": "qemu-aarch64"}
# Graviton2 and Ampere Altra have `sdot`. `max` also has `usdot` and `bfdot`, as Grace does.
BEST_SETS = {"neoverse-n1": "NeonDot", "max": "NeonI8mm"}


@functools.lru_cache(maxsize=None)
def programs():
    """The cross-compiled programs by name. A crate's unit tests have its name."""
    profile = shlex.quote(os.environ.get("PROFILE", "local"))
    build = f"cargo build --ignore-rust-version --profile {profile} --message-format json-render-diagnostics"
    script = f'. "$0" && {build} --bin decode-node && {build} -p millrace-kernels -p millrace-simd --tests'
    output = subprocess.run(
        ["bash", "-c", script, TOOLS / "env"], cwd=CHECKOUT, stdout=subprocess.PIPE, check=True
    ).stdout
    artifacts = [each for each in map(json.loads, output.splitlines()) if each.get("executable")]
    return {each["target"]["name"]: each["executable"] for each in artifacts}


class Kernels(unittest.TestCase):
    def check(self, cpu, *flags):
        for program, own in (("millrace_simd", []), ("kernels", ["--skip", "cuda::", *flags])):
            env = {**os.environ, **QEMU, "QEMU_CPU": cpu}
            command = ["qemu-aarch64", programs()[program], *own]
            done = subprocess.run(
                command, env=env, cwd=CHECKOUT / "kernels", capture_output=True, text=True, check=False
            )
            self.assertRegex(done.stdout, r"test result: ok\. [1-9]\d+ passed", done.stderr)

    def test_with_sdot(self):
        self.check("neoverse-n1")

    def test_with_every_instruction_set(self):
        self.check("max", "--include-ignored")


class MixedCluster(Cluster):
    """A node whose name ends in `-arm` is emulated."""

    def start(self, model, dtype, route):
        self.served = [f"--model={DATA / model}", "--model-name=model", f"--dtype={dtype}"]
        self.start_coordinators(1, [*self.served, f"--route={route}"])

    def add(self, name, flags="", cpu="max"):
        # Emulation is too slow for the timeouts.
        words = [*self.served, "--pin-role", "--step-timeout=0", "--startup-timeout=0", *flags.split()]
        if not name.endswith("-arm"):
            return self.start_node(name, words)
        own = [f"--coordinators={self.peers}", *self.member("decode", name)]
        env = {**QEMU, "QEMU_CPU": cpu, "QEMU_PAGESIZE": "65536"}
        return self.spawn(name, [programs()["decode-node"], *own, *words], env)

    def launcher(self, name):
        return ["qemu-aarch64"] if name.endswith("-arm") else []


def goldens(model):
    return [json.loads(line) for line in (DATA / model / "golden.jsonl").read_text().splitlines()]


class Nodes(unittest.TestCase):
    def check(self, cluster, row, tokens=None):
        """Asks for a golden row, checks its first tokens, and gives the cached ones."""
        wanted = row["output_ids"][:tokens]
        answer = client.complete(cluster.url, row["prompt_ids"], len(wanted))
        self.assertEqual(answer["choices"][0]["token_ids"], wanted)
        return answer["usage"]["prompt_tokens_details"]["cached_tokens"]

    def test_x86_prefills_and_arm_decodes(self):
        for model, cpu, transport in (("tiny-qwen3", "neoverse-n1", "quic"), ("tiny-qwen3-moe", "max", "auto")):
            with self.subTest(model), MixedCluster() as cluster:
                cluster.start(model, "f32", "split")
                cluster.add("prefill-x86", f"--kv-transport={transport}")
                cluster.add("decode-arm", f"--kv-transport={transport}", cpu)
                cluster.wait_until_ready()
                self.assertIn(f"isa={BEST_SETS[cpu]}", cluster.log("decode"))

                for row in goldens(model)[2:]:
                    self.check(cluster, row)
                self.assertGreater(cluster.metric("decode", "millrace_node_kv_received_bytes_total"), 0)

    def test_a_real_quantised_model_answers_with_default_settings(self):
        for cpu in BEST_SETS:
            with self.subTest(cpu), MixedCluster() as cluster:
                cluster.start(os.environ["MILLRACE_MODEL"], "bf16", "auto")
                cluster.add("decode-arm", cpu=cpu)
                cluster.wait_until_ready()
                answer = client.complete(cluster.url, "The capital of France is", 2)
                self.assertEqual(answer["choices"][0]["text"], " Paris.")

    def test_each_opens_the_kv_that_the_other_has_stored(self):
        first, second = goldens("tiny-qwen3")[-2:]
        with MixedCluster() as cluster:
            cluster.start("tiny-qwen3", "f32", "auto")
            disk = f"--kv-disk={cluster.folder}/kv --kv-disk-size=64MiB"
            for name, stored, new in (
                ("decode-x86", None, first),
                ("decode-arm", first, second),
                ("decode-x86", second, None),
            ):
                node = cluster.add(name, disk)
                cluster.wait_until_ready()
                if stored:
                    self.assertGreater(self.check(cluster, stored), len(stored["prompt_ids"]) - 17, name)
                if new:
                    self.assertEqual(self.check(cluster, new), 0)
                # At SIGTERM it writes its KV to the disk.
                self.assertEqual(node.stop(), 0)
                cluster.stop(name)
