"""Tests model downloads against a Hub that is busy, a cache without locks and a terminal. Uses MILLRACE_BIN."""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import pty
import struct
import subprocess
import tempfile
import termios
import threading
import unittest
from pathlib import Path

import dist
import mock_hub

MILLCTL = Path(os.environ.get("MILLRACE_BIN", dist.CHECKOUT / "target/release")).resolve() / "millctl"
TINY = dist.CHECKOUT / "tests/data/tiny-llama-gqa-tied"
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
        command = [str(MILLCTL), "model", *words]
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

    def test_an_error_names_the_limit_of_plain_http(self) -> None:
        listed = mock_hub.describe(WEIGHTS, self.files[WEIGHTS])
        self.addCleanup(mock_hub.describe.cache_clear)
        listed["size"] = 60 * 10**9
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
