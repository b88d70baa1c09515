"""Tests the archive, the installer and `millctl model pull` with the binaries in MILLRACE_BIN. Needs no root."""

import json
import os
import subprocess
import sys
import tempfile
import unittest
import urllib.request
from pathlib import Path

import dist
from mock_hub import Hub

BIN = Path(os.environ.get("MILLRACE_BIN", dist.CHECKOUT / "target/release")).resolve()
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


class Packages(Case):
    def dist(self, *words, code=0):
        return self.command(sys.executable, dist.__file__, "--bin", BIN, *words, code=code)

    def assert_serves(self, millctl, package):
        for node in dist.NODES:
            self.assertIn("[$ORIGIN/../lib]", self.command("readelf", "--dynamic", package / "bin" / node))
        golden = json.loads((TINY / "golden.jsonl").read_text().splitlines()[0])
        body = {
            "model": TINY.name,
            "prompt": golden["prompt_ids"],
            "max_tokens": len(golden["output_ids"]),
            "temperature": 0,
            "ignore_eos": True,
            "return_token_ids": True,
        }
        up = [millctl, "local", "up", "--model", TINY, "--dtype", "f32", "--http", "127.0.0.1:0"]
        with subprocess.Popen(up, env=self.env, cwd=self.dir, stdout=subprocess.PIPE, text=True) as cluster:
            try:
                url = next(line.split()[1] for line in cluster.stdout if line.startswith("ready "))
                with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(body).encode(), 60) as response:
                    self.assertEqual(json.load(response)["choices"][0]["token_ids"], golden["output_ids"])
                self.assertIn(TINY.name, self.command(millctl, "model", "test", TINY.name, "--url", url))
                self.assertIn("404", self.command(millctl, "model", "test", "absent", "--url", url, code=5))
            finally:
                cluster.terminate()

    def test_the_archive_serves_from_anywhere_with_an_empty_home(self):
        self.dist("--out", "out", "--level", "0")
        [archive] = self.dir.glob("out/*.tar.gz")
        place = self.dir / "some where"
        place.mkdir()
        self.command("tar", "-xf", archive, "-C", place, "--strip-components=1")
        self.command("rm", "-r", "out")
        self.assert_serves(place / "bin/millctl", place)

    def test_an_install_can_be_repeated_and_serves(self):
        self.dist("--prefix", "prefix")
        self.dist("--prefix", "prefix")
        self.assert_serves(self.dir / "prefix/bin/millctl", self.dir / "prefix/lib/millrace")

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
        words = (BIN / "millctl", "model", "pull", source, "--dir", "model", *words)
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
