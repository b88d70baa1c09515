"""vLLM's routes for LoRA trainers."""

import math
import re
import shutil
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from common import DATA, NODE, PROMPT, ClusterTest, client, pressure, rename_tensors, serving, update_json

ALLOWED = {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1"}


def resident_mib(pid):
    return int(re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) // 1024


class Adapters(ClusterTest):
    def start(self, coordinators, flags="", node_flags=""):
        self.gateways = self.cluster.start_coordinators(coordinators, f"{serving(self.base)} {flags}", ALLOWED)
        for name in ("prefill-1", "decode-1"):
            flags = f"{serving(self.base)} {NODE} {node_flags.format(name=name)}"
            self.cluster.start_node(name, flags, self.own_folders(name))
        self.cluster.wait_until_ready()

    def own_folders(self, name):
        """A node would take old copies from the user's cache."""
        return dict.fromkeys(["XDG_STATE_HOME", "XDG_CACHE_HOME"], str(self.cluster.folder / name))

    def load(self, path, name="policy", headers=None, **fields):
        body = {"lora_name": name, "lora_path": str(path), **fields}
        return client.fetch(f"{self.cluster.url}/v1/load_lora_adapter", body, headers)

    def unload(self, name, headers=None):
        return client.fetch(f"{self.cluster.url}/v1/unload_lora_adapter", {"lora_name": name}, headers)[0]

    def test_after_a_load_a_stopped_gateway_has_the_new_adapter(self):
        self.start(3)
        for name in ("plain", "patterns"):
            self.assertEqual(self.load(DATA / "lora" / name, name)[0], 200)
        self.assertNotEqual(self.tokens("plain"), self.tokens("patterns"))

        for number, name in enumerate(["plain", "patterns"] * 3):
            late = 1 + number % 2
            with ThreadPoolExecutor(1) as pool:
                pool.submit(pressure.stall, [self.cluster.named("coordinator")[late].pid], 0.4)
                status, text = self.load(DATA / "lora" / name, load_inplace=True)
                self.assertEqual(status, 200, text)
                self.assertEqual(self.tokens("policy", self.gateways[late]), self.tokens(name))

        status, text = self.load(DATA / "lora/plain")
        self.assertEqual((status, "load_inplace" in text), (400, True))
        self.assertEqual([self.unload("policy"), self.unload("policy")], [200, 404])

    def copies(self):
        return len(list(self.cluster.folder.glob("*/millrace/adapters/local/*")))

    def test_after_a_load_the_directory_may_change_or_go(self):
        self.start(1, "--route=split", "--max-loras=1")
        expected = {}
        for name in ("plain", "patterns"):
            self.assertEqual(self.load(DATA / "lora" / name, name)[0], 200)
            expected[name] = self.tokens(name)
            self.assertEqual(self.unload(name), 200)
        self.assertNotEqual(expected["plain"], expected["patterns"])
        self.cluster.wait("no copies", lambda: self.copies() == 0)

        # A trainer saves each step into the same directory, with torch.compile's prefix, and deletes it at the end.
        saved = self.cluster.folder / "trainer"
        for name in expected:
            shutil.copytree(DATA / "lora" / name, saved, dirs_exist_ok=True)
            rename_tensors(saved / "adapter_model.safetensors", lambda tensor: f"_orig_mod.{tensor}")
            self.assertEqual(self.load(saved, name)[0], 200)
        shutil.rmtree(saved)

        # Each request evicts the other adapter.
        self.assertEqual([self.tokens(name) for name in [*expected] * 2], [*expected.values()] * 2)
        for name in ("prefill-1", "decode-1"):
            self.cluster.stop(name)
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.assertEqual({name: self.tokens(name) for name in expected}, expected)

        self.assertEqual(self.load(DATA / "lora/plain", "patterns")[0], 400)
        self.cluster.wait("no copy of what was refused", lambda: self.copies() == 4)

    def load_and_delete(self):
        saved = shutil.copytree(DATA / "lora/plain", self.cluster.folder / "trainer")
        self.assertEqual(self.load(saved)[0], 200)
        shutil.rmtree(saved)
        return self.tokens("policy")

    def add_node(self, name, flags=""):
        env = self.own_folders(name)
        return f"{self.cluster.start_node(name, f'{serving(self.base)} {NODE} {flags}', env).url('health')}/readyz"

    def test_after_a_load_a_new_node_is_ready_only_with_a_copy(self):
        self.start(1)
        expected = self.load_and_delete()
        small = self.add_node("decode-small", "--lora-cache-size=1KB")
        self.cluster.wait("its reason", lambda: "raise --lora-cache-size" in client.fetch(small)[1])
        self.cluster.stop("decode-small")

        new = self.add_node("decode-new")
        self.cluster.wait("/readyz", lambda: client.fetch(new)[0] == 200)
        for name in ("prefill-1", "decode-1"):
            self.cluster.processes[name].stop()
            self.cluster.stop(name)
        self.assertEqual(self.tokens("policy"), expected)

        # Once the coordinator's copy is lost too, the base model serves and the loss is named.
        self.cluster.processes["decode-new"].stop()
        self.cluster.stop("decode-new")
        shutil.rmtree(self.cluster.folder / "coordinator-1/adapters")
        empty = self.add_node("decode-empty")
        self.cluster.wait("/readyz", lambda: client.fetch(empty)[0] == 200)
        finding = "the files of policy are missing on decode-empty"
        self.cluster.wait("the finding", lambda: finding in self.cluster.millctl("doctor", (0, 3)))

    def coordinators_copies(self):
        return len(list(self.cluster.folder.glob("coordinator-*/adapters/[0-9a-f]*")))

    def test_the_coordinators_copies_outlast_every_node(self):
        self.start(3)
        self.assertEqual(self.load(DATA / "lora/patterns", "other")[0], 200)
        self.cluster.stop("coordinator-3")
        self.cluster.wait("a leader", lambda: self.cluster.query("cluster status")["quorum"])
        expected = self.load_and_delete()
        # The third coordinator can get this adapter only from a node.
        self.cluster.restart_stopped()
        self.cluster.wait("their copies", lambda: self.coordinators_copies() == 6)
        self.assertEqual(self.unload("other"), 200)
        self.cluster.wait("the removal", lambda: self.coordinators_copies() == 3)

        # As after `helm uninstall`, only the coordinators' directories are left.
        for name in ("prefill-1", "decode-1", "coordinator-1", "coordinator-2", "coordinator-3"):
            self.cluster.stop(name)
        for name in ("prefill-1", "decode-1"):
            shutil.rmtree(self.cluster.folder / name)
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()
        self.assertEqual(self.tokens("policy"), expected)

    def test_a_coordinator_that_replays_a_removal_deletes_no_copy(self):
        self.start(3)
        for _ in range(3):
            self.assertEqual(self.load(DATA / "lora/plain")[0], 200)
            self.assertEqual(self.unload("policy"), 200)
            self.cluster.wait("no copies", lambda: self.copies() == 0)
            self.cluster.stop("coordinator-3")
            self.cluster.wait("a leader", lambda: self.cluster.query("cluster status")["quorum"])
            self.load_and_delete()
            self.cluster.restart_stopped()
            self.cluster.wait_until_ready()
            self.assertEqual(self.copies(), 2)
            self.assertEqual(self.unload("policy"), 200)

    def start_apart(self, node_flags):
        """Returns a path that names an adapter only in the coordinator, like a volume that no node mounts."""
        shutil.copytree(DATA / "lora/plain", self.base / "adapter")
        self.cluster.cwd = self.base
        self.cluster.start_coordinators(1, serving(self.base), ALLOWED)
        self.cluster.cwd = self.tuned
        self.cluster.start_node("decode-1", f"{serving(self.base)} {NODE} {node_flags}", self.own_folders("decode-1"))
        self.cluster.wait_until_ready()
        return "/proc/self/cwd/adapter"

    def test_after_a_load_a_node_that_cannot_read_the_directory_has_the_coordinators_copy(self):
        self.assertEqual(self.load(self.start_apart(""))[0], 200)
        shutil.rmtree(self.base / "adapter")
        self.assertEqual(self.copies(), 1)
        self.assertNotEqual(self.tokens("policy"), self.tokens())

    def test_a_load_fails_if_no_node_can_read_or_copy_the_adapter(self):
        status, text = self.load(self.start_apart("--lora-cache-size=1KB"))
        self.assertEqual((status, "no node can read or copy" in text), (400, True), text)
        self.assertEqual(self.cluster.query("lora list")["adapters"][0]["missing_on"], ["decode-1"])

        added = self.cluster.query(f"lora add policy {self.base}/adapter --replace")
        self.assertRegex(added["warning"], "decode-1 keeps no copy.*--lora-cache-size")
        self.assertNotEqual(self.tokens("policy"), self.tokens())

    def test_the_routes_are_off_by_default(self):
        pressure.serve(self.cluster, self.base, NODE)
        status, text = self.load(DATA / "lora/plain")
        self.assertEqual((status, "VLLM_ALLOW_RUNTIME_LORA_UPDATING" in text), (404, True))

    def test_the_routes_need_the_admin_key_and_quote_no_file(self):
        (self.cluster.folder / "admin").write_text("admin-key-0123456789")
        flags = f"--allow-runtime-lora-updating --api-key=user-key-0123456789 {NODE}"
        for more in ("", f"--admin-key-file={self.cluster.folder}/admin"):
            if more:
                self.cluster.stop("millctl")
            pressure.serve(self.cluster, self.base, f"{flags} {more}")
            for headers in (None, client.bearer("user-key-0123456789")):
                self.assertEqual(self.load(DATA / "lora/plain", headers=headers)[0], 401)
                self.assertEqual(self.unload("policy", headers), 401)
        self.assertEqual(client.fetch(f"{self.cluster.url}/server_info")[0], 401)

        admin = client.bearer("admin-key-0123456789")
        self.assertEqual(self.load(DATA / "lora/plain", headers=admin)[0], 200)
        for number, fields in enumerate([{"peft_type": "SECRET"}, {"r": "SECRET"}, {"SECRET": True}]):
            adapter = shutil.copytree(DATA / "lora/plain", self.cluster.folder / f"adapter-{number}")
            update_json(adapter / "adapter_config.json", **fields)
            status, text = self.load(adapter, "other", admin)
            self.assertEqual((status, "SECRET" in text), (400, False), text)

    def test_processed_logprobs_follow_temperature_and_top_k(self):
        self.start(1, "--logprobs-mode=processed_logprobs --route=split")
        config = client.ask(f"{self.cluster.url}/server_info?config_format=json")["vllm_config"]
        self.assertEqual(config["model_config"]["logprobs_mode"], "processed_logprobs")
        self.assertEqual(config["lora_config"], {"max_loras": 8, "max_lora_rank": 256})

        def choice(prompt, tokens, **fields):
            fields.update(logprobs=5, return_tokens_as_token_ids=True)
            return client.complete(self.cluster.url, prompt, tokens, **fields)["choices"][0]

        sampled = choice(PROMPT, 4, temperature=1.7, top_k=3, seed=1)
        for index, scores in enumerate(sampled["logprobs"]["top_logprobs"]):
            raw = choice(PROMPT + sampled["token_ids"][:index], 1)["logprobs"]["top_logprobs"][0]
            weights = {token: math.exp(raw[token] / 1.7) for token in sorted(raw, key=raw.get)[-3:]}
            self.assertEqual(scores.keys(), weights.keys())
            for token, weight in weights.items():
                self.assertAlmostEqual(scores[token], math.log(weight / sum(weights.values())), delta=1e-3)

    def test_500_swaps_leave_no_block_of_a_removed_adapter(self):
        disk = f"--kv-disk={self.cluster.folder}/kv-{{name}} --kv-disk-size=1GiB --kv-write-delay=0"
        self.start(3, "--route=split", disk)
        self.tokens()
        base_blocks = self.cluster.wait("the base's blocks", lambda: self.cluster.query("cache stat")["blocks"])

        waits_s = []
        for number in range(1, 501):
            adapter = shutil.copytree(DATA / "lora/plain", self.cluster.folder / f"adapter-{number}")
            update_json(adapter / "adapter_config.json", lora_alpha=number)
            began = time.monotonic()
            self.assertEqual(self.load(adapter, load_inplace=True)[0], 200)
            self.tokens("policy")
            waits_s.append(time.monotonic() - began)
            if number % 100 == 0:
                log_kib = sum(file.stat().st_size for file in self.cluster.folder.glob("coordinator-1/**/*")) // 1024
                memory = [resident_mib(pid) for pid in pressure.pids(self.cluster)]
                blocks = self.cluster.query("cache stat")["blocks"]
                print(f"{number} swaps: {blocks} blocks, log {log_kib} KiB, {memory} MiB")
        print(f"from load to answer: median {statistics.median(waits_s):.3f} s, longest {max(waits_s):.3f} s")

        self.assertEqual(self.unload("policy"), 200)
        self.cluster.wait("only the base's blocks", lambda: self.cluster.query("cache stat")["blocks"] == base_blocks)
