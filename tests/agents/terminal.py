"""Runs an agent in a pseudo-terminal, and reads its screen as a user would."""

from __future__ import annotations

import os
import pty
import select
import signal
import subprocess
import termios
import time

import pyte
from agents import TIMEOUT_S, Workspace

ROWS = 60
COLUMNS = 160
# A dialog ignores the keys that come just after it has appeared.
READING_S = 1.5
# An agent that works has a spinner, so one whose screen is still for this long waits for a key.
STILL_MAX_S = 60


class Terminal:
    def __init__(self, workspace: Workspace) -> None:
        self.screen = pyte.Screen(COLUMNS, ROWS)
        self.stream = pyte.ByteStream(self.screen)
        self.master, slave = pty.openpty()
        termios.tcsetwinsize(slave, (ROWS, COLUMNS))
        self.process = subprocess.Popen(
            ["setsid", "--ctty", *workspace.agent.command],
            cwd=workspace.project,
            env={**workspace.env, "TERM": "xterm-256color", "LANG": "C.UTF-8"},
            stdin=slave,
            stdout=slave,
            stderr=slave,
        )
        os.close(slave)
        self.last_output = time.monotonic()

    def close(self) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        os.close(self.master)

    def text(self) -> str:
        return "\n".join(line.rstrip() for line in self.screen.display).strip()

    def read(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0 and select.select([self.master], [], [], left)[0]:
            self.last_output = time.monotonic()
            try:
                self.stream.feed(os.read(self.master, 1 << 16))
            except OSError:
                raise AssertionError(f"the agent has exited:\n{self.text()}") from None

    def expect(self, words: str) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while words not in self.text():
            if time.monotonic() > min(deadline, self.last_output + STILL_MAX_S):
                raise AssertionError(f"{words!r} did not appear:\n{self.text()}")
            self.read(0.3)

    def answer(self, words: str, keys: str = "\r") -> None:
        """Types `keys` once the screen shows `words`."""
        self.expect(words)
        self.read(READING_S)
        os.write(self.master, keys.encode())
