"""Tests model downloads against a Hub that is busy, a cache without locks and a terminal. Uses MILLRACE_BIN."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pty
import struct
import subprocess
import sys
import tempfile
import termios
import threading
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests/harness"))

import dist
import mock_hub
from cluster import BIN, Cluster

TINY = dist.CHECKOUT / "tests/data/tiny-llama-gqa-tied"
GGUF = dist.CHECKOUT / "tests/data/converted/tiny-gemma3-multimodal.gguf"
WEIGHTS = "model.safetensors"
WAIT_MAX_S = 120
# Preloaded: flock succeeds for everyone, as across machines on some mounts, or fails with FLOCK_ERRNO.
FLOCK = """
#include <errno.h>
#include <stdlib.h>
int flock(int fd, int operation) { return (errno = atoi(getenv("FLOCK_ERRNO"))) ? -1 : 0; }
"""


class Downloads(unittest.TestCase):
    def setUp(self) -> None:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        self.dir = Path(scratch.name)
        self.hub = mock_hub.Hub("127.0.0.1", "secret")
        self.addCleanup(self.hub.close)
        self.files = {name: (TINY / name).read_bytes() for name in ("config.json", WEIGHTS)}
        self.hub.repositories["org/tiny"] = self.files
        self.env = {"HOME": scratch.name, "HF_HUB_CACHE": "cache", "HF_ENDPOINT": self.hub.url, "HF_TOKEN": "secret"}
        self.snapshot = self.dir / f"cache/models--org--tiny/snapshots/{mock_hub.Hub.COMMIT}"

    def start(self, *words: str, stderr: int = subprocess.PIPE) -> subprocess.Popen[str]:
        command = [str(BIN / "millctl"), "model", *words]
        return subprocess.Popen(command, env=self.env, cwd=self.dir, stdout=subprocess.PIPE, stderr=stderr, text=True)

    def finish(self, process: subprocess.Popen[str], code: int = 0) -> str:
        out, err = process.communicate(timeout=WAIT_MAX_S)
        self.assertEqual(process.returncode, code, err)
        return out + (err or "")

    def model(self, *words: str, code: int = 0) -> str:
        return self.finish(self.start(*words), code)

    def assert_complete(self, folder: Path) -> None:
        self.assertEqual({path.name: path.read_bytes() for path in folder.glob("[!.]*")}, self.files)
        self.assertEqual(list(self.dir.rglob("*.millrace-*.*")), [])

    def break_flock(self, error: int) -> None:
        shim = self.dir / "flock.so"
        subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-o", shim, "-"], input=FLOCK, text=True, check=True)
        self.env.update(LD_PRELOAD=str(shim), FLOCK_ERRNO=str(error))

    def test_the_listing_and_files_outlast_rate_limits_and_errors(self) -> None:
        limited = {"RateLimit": '"api";r=0;t=0'}
        self.hub.refusals = [("/api/", 429, limited), (WEIGHTS, 503, {"Retry-After": "0"})]
        said = self.model("pull", "org/tiny")
        self.assertRegex(said, "(?s)429 Too Many Requests; retry 1 of 5 in 1 s.*503 Service Unavailable; retry 1 of 5")
        self.assert_complete(self.snapshot)
        self.hub.refusals = [("/api/", 500, {})]
        self.assertIn("retry 1 of 5 in 1 s", self.model("pull", "org/tiny", "--dir", "own"))
        self.hub.refusals = [("/api/", 429, {"Retry-After": "300"})]
        self.assertIn("using the cached copy", self.model("pull", "org/tiny"))

    def test_a_cache_and_a_directory_without_flock_are_filled(self) -> None:
        self.break_flock(38)
        self.model("pull", "org/tiny")
        self.model("pull", "org/tiny", "--dir", "own")
        self.assert_complete(self.snapshot)
        self.assert_complete(self.dir / "own")

    def test_machines_that_do_not_see_each_others_locks_all_succeed(self) -> None:
        self.break_flock(0)
        together = threading.Barrier(3, timeout=WAIT_MAX_S)

        def send(body: bytes) -> bytes:
            """All three receive the first half at once, and then resume."""
            if len(body) < len(self.files[WEIGHTS]):
                return body
            together.wait()
            return body[: len(body) // 2]

        self.hub.send = send
        for words, folder in (((), self.snapshot), (("--dir", "own"), self.dir / "own")):
            for pull in [self.start("pull", "org/tiny", *words) for _ in range(3)]:
                self.finish(pull)
            self.assert_complete(folder)

    def test_the_next_process_continues_a_killed_download(self) -> None:
        stalled, released, sizes = threading.Event(), threading.Event(), []
        self.addCleanup(released.set)

        def send(body: bytes) -> bytes:
            sizes.append(len(body))
            if len(body) == len(self.files[WEIGHTS]):
                return body[:-99]
            if len(body) == 100 and not stalled.is_set():
                stalled.set()
                released.wait(WAIT_MAX_S)
                return b""
            return body

        self.hub.send = send
        killed = self.start("pull", "org/tiny")
        self.assertTrue(stalled.wait(WAIT_MAX_S))
        killed.kill()
        self.finish(killed, -9)
        self.model("pull", "org/tiny")
        self.assert_complete(self.snapshot)
        self.assertEqual((sizes.count(len(self.files[WEIGHTS])), sizes.count(100)), (1, 2))

    def test_shards_are_downloaded_at_once(self) -> None:
        shards = {f"{number}.safetensors": bytes([number]) * 5000 for number in range(3)}
        index = json.dumps({"weight_map": {name: name for name in shards}}).encode()
        del self.files[WEIGHTS]
        self.files.update({**shards, "model.safetensors.index.json": index})
        together = threading.Barrier(len(shards), timeout=WAIT_MAX_S)

        def send(body: bytes) -> bytes:
            if body in shards.values():
                together.wait()
            return body

        self.hub.send = send
        self.model("pull", "org/tiny", "--no-check")
        self.assert_complete(self.snapshot)
        self.assertFalse(together.broken)

    def test_a_gguf_model_is_named_by_its_quantization(self) -> None:
        split = {f"Q8_0/tiny-Q8_0-0000{part}-of-00002.gguf": bytes([part]) * 9 for part in (1, 2)}
        self.hub.repositories["org/gguf"] = {"tiny-F32.gguf": GGUF.read_bytes(), "mmproj-F32.gguf": b"x", **split}
        self.assertIn("no GGUF file for Q2_K; it has Q8_0, F32", self.model("pull", "org/gguf:Q2_K", code=5))
        self.assertIn("00001-of-00002.gguf: org/gguf:q8_0@", self.model("pull", "org/gguf:q8_0"))
        self.assertCountEqual(self.hub.downloads, split)
        self.model("pull", "org/gguf:F32", "--dir", "own")
        self.assertIn("holds org/gguf:F32@main", self.model("pull", "org/gguf:Q8_0", "--dir", "own", code=6))
        self.model("pull", "org/gguf:F32@main")
        self.env["HF_HUB_OFFLINE"] = "1"
        shown = [json.loads(self.model("show", name, "-o", "json")) for name in ("org/gguf:F32", "own", str(GGUF))]
        self.assertEqual(*({**each, "name": ""} for each in shown[:2]))
        self.assertEqual({**shown[0], "name": GGUF.stem}, shown[2])
        with Cluster(BIN, self.env, self.dir) as cluster:
            cluster.up("org/gguf:F32", "--coordinators 1 --prefill 0")
            self.model("test", "org/gguf:F32", "--url", cluster.url)

    def test_a_repository_of_gguf_files_stands_for_the_choice_of_llama_cpp(self) -> None:
        files = {f"m-{kind}.gguf": GGUF.read_bytes() for kind in ("BF16", "Q4_K_M", "Q8_0")}
        self.hub.repositories["org/gguf"] = {**files, "config.json": b"{}"}
        self.assertIn("m-Q4_K_M.gguf: org/gguf@", self.model("pull", "org/gguf"))
        self.assertEqual(set(self.hub.downloads), {"m-Q4_K_M.gguf"})
        self.assertIn("own/m-Q4_K_M.gguf", self.model("pull", "org/gguf", "--dir", "own"))
        self.model("pull", "org/gguf:Q8_0")
        self.env["HF_HUB_OFFLINE"] = "1"
        self.assertIn("m-Q4_K_M.gguf: org/gguf@", self.model("pull", "org/gguf"))
        with Cluster(BIN, self.env, self.dir) as cluster:
            cluster.up("org/gguf", "--coordinators 1 --prefill 0")
            self.model("test", "org/gguf", "--url", cluster.url)

    def test_a_gguf_model_is_judged_by_its_header(self) -> None:
        # It has RoPE factors among its weights, which the check must do without.
        sound = (dist.CHECKOUT / "tests/data/llama-cpp/phi3.gguf").read_bytes()
        # After a tensor's name come its number of sides, two sides and its type.
        at = sound.index(b"blk.1.ffn_down.weight") + len(b"blk.1.ffn_down.weight") + 4 + 2 * 8
        ternary = sound[:at] + (35).to_bytes(4, "little") + sound[at + 4 :]
        self.hub.repositories["org/types"] = {"m-TQ2_0.gguf": ternary, "m-Q4_K_M.gguf": ternary, "m-Q8_0.gguf": sound}
        self.hub.repositories["org/other"] = {"m-Q8_0.gguf": sound.replace(b"phi3", b"phi9")}
        for self.hub.mirror in (False, True):
            said = self.model("pull", "org/types:TQ2_0", code=1)
            self.assertRegex(said, "m-TQ2_0.gguf: tensor blk.1.ffn_down.weight has type TQ2_0.*use org/types:Q8_0")
            self.assertRegex(self.model("pull", "org/other", code=1), "phi9.*try the model's safetensors")
        self.assertEqual(list(self.dir.glob("cache/*/blobs/*")), [])
        self.model("pull", "org/types:Q8_0")
        self.model("pull", "org/types:TQ2_0", "--no-check")

    def test_models_are_listed_and_removed_without_what_others_share(self) -> None:
        def listed() -> list[tuple[str, list[str], int, bool]]:
            models = json.loads(self.model("list", "-o", "json"))["models"]
            return [(model["name"], model["refs"], model["bytes"], model["weights"]) for model in models]

        self.assertEqual(listed(), [])
        self.hub.repositories["org/gguf"] = {"m-Q4_0.gguf": b"4444", "m-Q8_0.gguf": b"88888888"}
        for name in ("org/tiny", "org/gguf:Q4_0", "org/gguf:Q8_0"):
            self.model("pull", name)
        older = self.snapshot.with_name("a" * 40)
        older.mkdir()
        (older / "config.json").symlink_to(os.readlink(self.snapshot / "config.json"))
        config, weights = (len(content) for content in self.files.values())
        q4, q8 = ("org/gguf:Q4_0", ["main"], 4, True), ("org/gguf:Q8_0", ["main"], 8, True)
        everything = [q4, q8, ("org/tiny", [], config, False), ("org/tiny", ["main"], config + weights, True)]
        self.assertIn("would remove org/tiny", self.model("remove", "org/tiny", "--dry-run"))
        self.assertRegex(self.model("list"), r"org/gguf:Q4_0 +c0ffee000000 +main +4 B +yes")
        for absent in ("org/absent", "org/tiny@v2", "org/gguf:Q2_K"):
            self.assertIn("it is not in", self.model("remove", absent, code=5))
        self.model("remove", "../org", code=2)
        with next(self.dir.glob("cache/.locks/models--org--tiny/*")).open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertIn("another process is downloading", self.model("remove", "org/tiny", code=6))
        self.assertEqual(listed(), everything)
        freed = json.loads(self.model("remove", "org/tiny@main", "-o", "json"))["freed_bytes"]
        self.assertEqual(freed, weights + len(mock_hub.Hub.COMMIT))
        self.model("remove", "org/gguf:q4_0")
        self.assertEqual(listed(), everything[1:3])
        self.assertEqual(len(list(self.dir.glob("cache/*/blobs/*"))), 2)
        self.model("remove", "org/tiny@aaaaaaa")
        self.model("remove", "org/gguf")
        self.assertEqual(list(self.dir.glob("cache/models--*")), [])

    def test_an_error_names_the_limit_of_plain_http(self) -> None:
        listed = mock_hub.describe(WEIGHTS, self.files[WEIGHTS])
        self.addCleanup(mock_hub.describe.cache_clear)
        listed["size"] = 60 * 10**9
        # A sparse part of another version, so that the disk need not have that much free.
        self.snapshot.mkdir(parents=True)
        with (self.snapshot / f".{WEIGHTS}.millrace-00.part").open("wb") as part:
            part.truncate(listed["size"])
        self.hub.refusals = [(WEIGHTS, 400, {})]
        self.assertRegex(self.model("pull", "org/tiny", code=1), "400.*60.0 GB.*over 50 GB.*hf download")

    def test_a_terminal_gets_a_bar_and_a_pipe_gets_lines(self) -> None:
        self.env["TERM"] = "xterm"
        screen, terminal = pty.openpty()
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
        pull, shown = self.start("pull", "org/tiny", stderr=terminal), b""
        os.close(terminal)
        with contextlib.suppress(OSError):
            while piece := os.read(screen, 1 << 16):
                shown += piece
        os.close(screen)
        self.finish(pull)
        self.assertRegex(shown.decode(), r"(?s)model.safetensors +[█░]{10,} .* KiB +\S+ \S*B/s +\d+s left.* KiB done")
        piped = self.model("pull", "org/tiny", "--dir", "own")
        self.assertIn("downloading model.safetensors\n", piped)
        self.assertNotIn("\x1b", piped)

    def test_show_sizes_a_quantised_model_from_its_headers_on_the_hub(self) -> None:
        def shown(model: object) -> tuple[str, int, str]:
            out, err = self.start("show", str(model), "--device=L4", "-ojson").communicate(timeout=WAIT_MAX_S)
            device = json.loads(out)["device"]
            return device["weights_from"], device["layouts"][0]["weight_bytes"], err

        awq = dist.CHECKOUT / "tests/data/quantized/awq"
        config = json.loads((awq / "config.json").read_text())
        # Only the tensors show that the MLPs are quantised.
        config["quantization_config"]["modules_to_not_convert"] = ["mlp"]
        weights = (awq / WEIGHTS).read_bytes()
        length = int.from_bytes(weights[:8], "little")
        header = weights[8 : 8 + length].ljust(300_000)
        header = len(header).to_bytes(8, "little") + header
        index = {"weight_map": {"model.norm.weight": "1.safetensors"}}
        self.hub.repositories["org/awq"] = files = {
            "config.json": json.dumps(config).encode(),
            "model.safetensors.index.json": json.dumps(index).encode(),
            "1.safetensors": header + weights[8 + length :],
        }

        sent = []

        def count(body: bytes) -> bytes:
            sent.append(len(body))
            return body

        self.hub.send = count
        exact = shown(awq)[1]
        self.assertEqual(shown("org/awq")[:2], ("headers", exact))
        self.assertEqual(max(sent), len(header))
        self.hub.ranges = False
        self.assertEqual(shown("org/awq")[:2], ("headers", exact))
        self.assertEqual(list(self.dir.rglob("*.safetensors")), [])

        for damaged in (b"", b"\xff" * 100, header[:100]):
            files["1.safetensors"] = damaged
            source, estimate, said = shown("org/awq")
            self.assertEqual((source, estimate > exact), ("config", True))
            self.assertRegex(said, "estimated from config.json: .*1.safetensors")

    def test_show_reads_what_python_writes_and_needs_no_weights(self) -> None:
        self.model("pull", "org/tiny", "--no-weights", "--dir", "own")
        config = json.loads(self.files["config.json"])
        unusual = {"time_step_limit": [0.0, float("inf")], "a": float("nan"), "b": "x" * 3_000_000}
        (self.dir / "own/config.json").write_text(json.dumps({**config, **unusual}))
        for name in ("generation_config.json", "tokenizer_config.json", "special_tokens_map.json"):
            (self.dir / "own" / name).write_text('{"max_time": Infinity, "top_p": NaN, "least": -Infinity}')
        shown, whole = (json.loads(self.model("show", path, "-o", "json")) for path in ("own", str(TINY)))
        self.assertEqual({**shown, "name": TINY.name}, whole)
        for field, value, words in [
            ("num_attention_heads", 9.0, "is 9.0; expected an integer"),
            ("rms_norm_eps", float("nan"), "is NaN; expected a finite number"),
        ]:
            (self.dir / "own/config.json").write_text(json.dumps({**config, field: value}))
            self.assertRegex(self.model("show", "own", code=1), f"{field}.*{words}")
