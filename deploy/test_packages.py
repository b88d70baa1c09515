"""Tests the archive, the installer and model downloads with the binaries in MILLRACE_BIN. Needs no root."""

import contextlib
import fcntl
import hashlib
import json
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/harness"))

import client
import dist
from cluster import BIN, Cluster
from mock_hub import Hub

TINY = dist.CHECKOUT / "tests/data/tiny-llama-gqa-tied"
SMALL = {"config.json": b"{}", "tokenizer.json": b"[1]", "chat_template.jinja": b"{{ x }}"}
WHOLE = {**SMALL, "model.safetensors": bytes(range(256)) * 400}


class Case(unittest.TestCase):
    def setUp(self):
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.dir = Path(scratch.name)
        (self.dir / "home").mkdir()
        self.env = {"HOME": str(self.dir / "home"), "PATH": os.environ["PATH"]}

    def command(self, *words, code=0, **env):
        done = subprocess.run(
            words, env={**self.env, **env}, cwd=self.dir, capture_output=True, text=True, check=False, timeout=600
        )
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    @contextlib.contextmanager
    def cluster(self, binaries, model, *flags):
        with Cluster(binaries, self.env, self.dir) as cluster:
            cluster.up(model, ["--dtype", "f32", *flags])
            yield cluster.url

    def assert_answers(self, url, model):
        golden = json.loads((TINY / "golden.jsonl").read_text().splitlines()[0])
        answer = client.complete(url, golden["prompt_ids"], len(golden["output_ids"]), model=model)
        self.assertEqual(answer["choices"][0]["token_ids"], golden["output_ids"])


class Packages(Case):
    def dist(self, *words, code=0):
        return self.command(sys.executable, dist.__file__, "--bin", BIN, *words, code=code)

    def assert_serves(self, millctl, package):
        for node in dist.NODES:
            self.assertIn("[$ORIGIN/../lib]", self.command("readelf", "--dynamic", package / "bin" / node))
        with self.cluster(millctl.parent, TINY) as url:
            self.assert_answers(url, TINY.name)
            self.assertIn(TINY.name, self.command(millctl, "model", "test", TINY.name, "--url", url))
            self.assertIn("404", self.command(millctl, "model", "test", "absent", "--url", url, code=5))

    def test_the_archive_serves_from_anywhere_with_an_empty_home(self):
        self.dist("--out", "out", "--level", "0")
        [archive] = self.dir.glob("out/*.tar.gz")
        place = self.dir / "some where"
        place.mkdir()
        self.command("tar", "-xf", archive, "-C", place, "--strip-components=1")
        self.command("rm", "-r", "out")
        self.assertIn("millctl serve", (place / "README").read_text())
        self.assert_serves(place / "bin/millctl", place)
        goldens = sorted((place / "share/golden").iterdir())
        listed = (TINY.parent / "tiny.txt").read_text().splitlines()[1:]
        self.assertEqual([golden.name for golden in goldens], [line.split()[0] for line in listed])
        self.command("rm", "-r", *goldens[1:])
        self.command(place / "bin/millctl", "gpu-check", "--device", "cpu", "--report", "report.json")
        report = json.loads((self.dir / "report.json").read_text())
        self.assertEqual((report["ok"], {check["model"] for check in report["checks"]}), (True, {goldens[0].name}))

    def test_an_install_can_be_repeated_and_serves(self):
        self.dist("--prefix", "prefix")
        self.dist("--prefix", "prefix")
        self.assert_serves(self.dir / "prefix/bin/millctl", self.dir / "prefix/lib/millrace")

        programs = self.dir / "prefix/lib/millrace/bin"
        self.assertIn(".gnu_debuglink", self.command("readelf", "--sections", "--wide", programs / "coordinator"))
        self.assertIn(" T main\n", self.command("nm", "--extern-only", programs / ".debug/coordinator.debug"))

    def test_an_error_leads_to_a_page_of_the_installed_manual(self):
        self.dist("--prefix", "prefix")
        millctl, manual = self.dir / "prefix/bin/millctl", self.dir / "prefix/lib/millrace/share/doc/docs"
        error = self.command(self.dir / "prefix/bin/decode-node", "--cpu-offload-gb", "4", code=2)
        page = error.split("`millctl docs ")[1].split("`")[0]
        self.assertIn("--cpu-offload-gb", self.command(millctl, "docs", page))
        self.assertIn(f"({page}.md)", self.command(millctl, "docs"))
        (manual / f"{page}.md").write_text("the installed copy, not the checkout's")
        self.assertEqual(self.command(millctl, "docs", page), "the installed copy, not the checkout's")
        self.assertIn("no page", self.command(millctl, "docs", "absent", code=5))

    def test_uninstall_removes_only_what_was_installed(self) -> None:
        self.dist("--prefix", "prefix")
        (self.dir / "prefix/bin/millload").unlink()
        (self.dir / "prefix/bin/millload").write_text("mine")
        for _ in range(2):
            self.dist("--uninstall", "prefix")
            self.assertEqual([path.name for path in self.dir.glob("prefix/*/*")], ["millload"])
        (self.dir / "prefix/lib/millrace").mkdir()
        self.assertIn("not a Millrace package", self.dist("--uninstall", "prefix", code=1))

    def test_an_install_overwrites_no_other_program(self):
        (self.dir / "bin").mkdir()
        (self.dir / "bin/coordinator").write_text("mine")
        self.assertIn("bin/coordinator exists", self.dist("--prefix", ".", code=1))
        self.assertEqual((self.dir / "bin/coordinator").read_text(), "mine")


class Pull(Case):
    def setUp(self):
        super().setUp()
        self.hub = Hub("127.0.0.1", "secret")
        self.addCleanup(self.hub.close)
        self.hub.repositories["org/model"] = {**WHOLE, "pytorch_model.bin": b"unused"}

    def pull(self, *words, source="org/model", token="secret\n", code=0):
        words = (BIN / "millctl", "model", "pull", source, "--no-check", "--dir", "model", *words)
        return self.command(*words, code=code, HF_ENDPOINT=self.hub.url, HF_TOKEN=token)

    def pulled(self):
        return {path.name: path.read_bytes() for path in self.dir.glob("model/[!.]*")}

    def shard(self, second):
        index = json.dumps({"weight_map": {"a": "1.safetensors", "b": second}}).encode()
        files = {**SMALL, "model.safetensors.index.json": index, "1.safetensors": b"1", second: b"2"}
        self.hub.repositories["org/model"] = {**files, "consolidated.safetensors": b"12"}
        return files

    def test_each_needed_file_is_downloaded_once(self):
        self.pull("--no-weights")
        self.assertEqual(self.pulled(), SMALL)
        self.assertEqual(json.loads(self.pull("--no-weights", "-o", "json"))["commit"], Hub.COMMIT)
        self.pull(source=f"org/model@{Hub.COMMIT}")
        self.assertEqual(self.pulled(), WHOLE)
        self.assertCountEqual(self.hub.downloads, WHOLE)

    def test_shards_follow_the_index(self):
        files = self.shard("2.safetensors")
        self.pull()
        self.assertEqual(self.pulled(), files)

    def test_a_shard_stays_in_the_directory(self):
        self.shard("../2.safetensors")
        self.assertIn("not a plain file name", self.pull(code=1))

    def test_a_cut_download_resumes(self):
        self.hub.send = lambda body: body[:15_000]
        self.pull()
        self.assertEqual(self.pulled(), WHOLE)

    def test_a_partial_file_restarts_if_ranges_are_ignored(self):
        self.pull("--no-weights")
        (self.dir / "model/.model.safetensors.part").write_bytes(bytes(range(100)))
        self.hub.ranges = False
        self.pull()
        self.assertEqual(self.pulled(), WHOLE)

    def test_corrupt_weights_are_not_kept(self):
        self.hub.send = lambda body: body.replace(b"\xff", b"\0")
        self.assertIn("model.safetensors: SHA-256", self.pull(code=1))
        self.assertNotIn("config.json", self.pulled())
        self.hub.send = bytes
        self.pull()
        self.assertEqual(self.pulled(), WHOLE)

    def test_errors_name_the_cause(self):
        self.hub.repositories["org/gguf"] = {"model.gguf": b""}
        self.assertIn("HF_TOKEN", self.pull(token="", code=8))
        self.assertIn("Repository not found", self.pull(source="org/typo", code=5))
        self.assertIn("Revision not found", self.pull(source="org/model@refs/pr/1", code=5))
        self.assertIn("neither model.safetensors", self.pull(source="org/gguf", code=1))
        for source in ("a/b/c", "org/", "org/model@", "../model", "a b"):
            self.assertIn("expected ORG/NAME", self.pull(source=source, code=2))

    def test_other_files_are_left_alone(self):
        self.pull()
        self.assertIn("holds org/model@main", self.pull(source="org/model@v2", code=6))
        (self.dir / "model/.millrace-pull").unlink()
        self.assertIn("not empty", self.pull(code=6))
        self.assertEqual(self.pulled(), WHOLE)


class HubIds(Case):
    FILES = ("config.json", "model.safetensors")
    SMALLEST = ("--coordinators", "1", "--prefill", "0", "--decode", "1")

    def setUp(self):
        super().setUp()
        self.hub = Hub("127.0.0.1", "secret")
        self.addCleanup(self.hub.close)
        self.files = {name: (TINY / name).read_bytes() for name in self.FILES}
        self.hub.repositories["org/tiny"] = self.files
        self.env.update(HF_ENDPOINT=self.hub.url, HF_TOKEN="secret")
        self.cache = self.dir / "home/.cache/huggingface/hub"
        self.snapshot = self.cache / f"models--org--tiny/snapshots/{Hub.COMMIT}"
        self.etag = hashlib.sha256(self.files["model.safetensors"]).hexdigest()

    def model(self, *words, **more):
        return self.command(BIN / "millctl", "model", *words, **more)

    def assert_cached(self):
        self.assertEqual({path.name: path.read_bytes() for path in self.snapshot.iterdir()}, self.files)
        self.assertEqual(os.readlink(self.snapshot / "model.safetensors"), f"../../blobs/{self.etag}")
        self.assertEqual((self.cache / "models--org--tiny/refs/main").read_text(), Hub.COMMIT)

    def served(self, url):
        return [model["id"] for model in client.ask(f"{url}/v1/models")["data"]]

    def test_a_model_is_served_under_its_id_and_its_commit(self):
        with self.cluster(BIN, "org/tiny@main", *self.SMALLEST) as url:
            self.assertEqual(self.served(url), ["org/tiny"])
            self.assert_answers(url, "org/tiny")
            self.assert_answers(url, Hub.COMMIT)
        self.assert_cached()
        with self.cluster(BIN, self.snapshot, "--model-name", "chat", *self.SMALLEST) as url:
            self.assertEqual(self.served(url), ["chat"])
            self.assert_answers(url, "chat")
        self.assertCountEqual(self.hub.downloads, self.FILES)

    def test_show_downloads_no_weights_and_a_local_path_wins(self):
        self.assertEqual(
            json.loads(self.model("show", "org/tiny", "-o", "json").split("downloading")[0])["name"], "org/tiny"
        )
        self.assertEqual(self.hub.downloads, ["config.json"])
        (self.dir / "org").mkdir()
        (self.dir / "org/tiny").symlink_to(TINY)
        self.assertEqual(json.loads(self.model("show", "org/tiny", "-o", "json"))["name"], "tiny")

    def test_the_standard_variables_place_the_cache_and_give_the_token(self):
        (self.dir / "hf").mkdir()
        (self.dir / "hf/token").write_text("secret\n")
        self.model("pull", "org/tiny", HF_HOME="hf", HF_HUB_CACHE="own")
        self.model("pull", "org/tiny", XDG_CACHE_HOME="xdg")
        del self.env["HF_TOKEN"]
        refused = self.model("pull", "org/tiny", HF_HOME="hf", HF_HUB_DISABLE_IMPLICIT_TOKEN="1", code=8)
        self.assertIn("or set HF_TOKEN", refused)
        self.model("pull", "org/tiny", HF_HOME="hf", XDG_CACHE_HOME="xdg")
        for cache in ("own", "xdg/huggingface/hub", "hf/hub"):
            self.assertTrue((self.dir / cache / self.snapshot.relative_to(self.cache) / "config.json").exists(), cache)

    def test_the_cache_serves_offline_and_when_the_hub_is_down(self):
        self.model("pull", "org/tiny", "--no-weights")
        self.assertIn("HF_HUB_OFFLINE is set", self.model("pull", "org/tiny", HF_HUB_OFFLINE="1", code=5))
        self.assertIn("TRANSFORMERS_OFFLINE", self.model("pull", "org/tiny", TRANSFORMERS_OFFLINE="1", code=5))
        self.assertEqual(self.hub.downloads, ["config.json"])
        self.model("pull", "org/tiny")
        self.hub.close()
        for source in ("org/tiny", f"org/tiny@{Hub.COMMIT}"):
            self.assertEqual(
                self.model("pull", source, HF_HUB_OFFLINE="true"), f"{self.snapshot}: org/tiny@{Hub.COMMIT}\n"
            )
        self.assertIn("using the cached copy", self.model("pull", "org/tiny"))
        self.assertIn("Connection refused", self.model("pull", "org/tiny@v2", code=1))

    def test_processes_share_one_download_and_continue_a_partial_file(self):
        self.model("pull", "org/tiny", "--no-weights")
        (self.cache / f"models--org--tiny/blobs/{self.etag}.incomplete").write_bytes(
            self.files["model.safetensors"][:-99]
        )
        sizes = []
        self.hub.send = lambda body: sizes.append(len(body)) or body
        pull = [BIN / "millctl", "model", "pull", "org/tiny"]
        with (self.cache / f".locks/models--org--tiny/{self.etag}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            pulls = [
                subprocess.Popen(pull, env=self.env, stdout=subprocess.PIPE, stderr=subprocess.PIPE) for _ in range(3)
            ]
            for waiting in pulls:
                self.assertIn(b"waiting for another process", waiting.stderr.readline())
        for waiting in pulls:
            self.assertEqual((waiting.communicate()[1].count(b"millctl:"), waiting.returncode), (0, 0))
        self.assert_cached()
        self.assertCountEqual(self.hub.downloads, self.FILES)
        self.assertIn(100, sizes)

    def test_a_mirror_without_digests_in_its_listing_is_verified_by_etag(self):
        self.hub.mirror = True
        self.hub.send = lambda body: body.replace(b"\xff", b"\0")
        self.assertIn("model.safetensors: SHA-256", self.model("pull", "org/tiny", code=1))
        self.hub.send = bytes
        self.model("pull", "org/tiny")
        self.assert_cached()

    def test_every_form_of_tokenizer_and_template_is_downloaded(self):
        names = ("vocab.json", "merges.txt", "chat_template.json", "additional_chat_templates/tool_use.jinja")
        self.files.update({name: name.encode() for name in names})
        self.model("pull", "org/tiny")
        self.model("pull", "org/tiny", "--dir", "own")
        for folder in (self.snapshot, self.dir / "own"):
            self.assertEqual(tuple((folder / name).read_text() for name in names), names)

    def test_what_cannot_be_served_is_refused_once_and_before_its_weights(self):
        self.hub.repositories["org/bert"] = {**self.files, "config.json": b'{"architectures": ["BertModel"]}'}
        self.hub.repositories["org/part"] = {
            "config.json": self.files["config.json"],
            "model.safetensors.index.json": b'{"weight_map": {"model.norm.weight": "1.safetensors"}}',
            "1.safetensors": b"1",
        }
        adapter = f"a={dist.CHECKOUT / 'tests/data/lora/tiny-gpt2'}"
        for words, code, cause in [
            (("serve", "org/bert"), 1, "encoder-only"),
            (("model", "pull", "org/bert"), 1, "encoder-only"),
            (("model", "pull", "org/bert", "--dir", "own"), 1, "encoder-only"),
            (("local", "up", "--model", "org/part"), 1, "tensor model.embed_tokens.weight is missing"),
            (("serve", "org/tiny", "-tp", "3"), 1, "does not divide"),
            (("serve", "org/tiny", "--lora-modules", adapter), 1, "LoRA adapter"),
            (("serve", "org/tiny", "--max-model-len", "1M"), 2, "exceeds"),
        ]:
            said = self.command(BIN / "millctl", *words, code=code, CUDA_VISIBLE_DEVICES="")
            self.assertEqual(said.count(cause), 1, said)
        self.command(BIN / "millctl", "certs", "init", "--cluster", "local", "--dir", "pki")
        self.command(BIN / "millctl", "certs", "issue", "--role", "decode", "--name", "decode-1", "--dir", "pki")
        node = ("--name", "decode-1", "--cluster", "local", "--certs", "pki/decode-1", "--coordinators", "127.0.0.1:1")
        said = self.command(BIN / "decode-node", *node, "--model", "org/tiny", "-tp", "3", code=1)
        self.assertIn("does not divide", said)
        self.assertEqual([name for name in self.hub.downloads if name.endswith(".safetensors")], [])
        self.model("pull", "org/bert", "--hf-overrides", self.files["config.json"].decode())
        self.assertIn("model.safetensors", self.hub.downloads)

    def test_errors_name_the_cause_and_the_cure(self):
        self.hub.gated.add("org/tiny")
        self.hub.repositories["org/old"] = {"config.json": b"{}", "pytorch_model.bin": b""}
        for model, token, words in [
            ("org/tiny", "secret", f"gated: accept its terms at {self.hub.url}/org/tiny"),
            ("org/tiny", "", "or set HF_TOKEN"),
            ("org/typo", "secret", "no such file or directory, and as a Hugging Face id.*Repository not found"),
            ("org/tiny@v9", "secret", "Revision not found"),
            ("org/old", "secret", "pytorch_model.bin.*save_pretrained"),
        ]:
            self.assertRegex(
                self.command(BIN / "millctl", "local", "up", "--model", model, HF_TOKEN=token, code=2), words
            )
