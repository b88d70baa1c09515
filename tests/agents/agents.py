"""Runs the real coding agents in a new home and project, with the settings that `millctl agent-config` prints."""

from __future__ import annotations

import os
import platform
import socket
import struct
import subprocess
import tempfile
import zlib
from dataclasses import dataclass
from pathlib import Path

import scripted

if [name for _, name in socket.if_nameindex()] != ["lo"]:
    raise RuntimeError("the agents may run only in a network namespace that has only loopback; use `make test-agents`")

PACKAGES = Path(os.environ["MILLRACE_AGENTS"])
ARCH = {"x86_64": "x64", "aarch64": "arm64"}[platform.machine()]
TIMEOUT_S = 500


@dataclass(frozen=True)
class Agent:
    name: str
    command: tuple[str | Path, ...]
    # The arguments that precede a task which runs without a terminal.
    batch: tuple[str, ...]
    # Relative to the project, or to the home if it begins with a dot.
    settings: str
    key_variable: str = "MILLRACE_API_KEY"


CLAUDE_CODE = Agent(
    "claude-code",
    (PACKAGES / f"@anthropic-ai/claude-code-linux-{ARCH}/claude", "--settings", "millrace.json"),
    ("--print",),
    "millrace.json",
    "ANTHROPIC_AUTH_TOKEN",
)
CODEX = Agent("codex", ("node", PACKAGES / "@openai/codex/bin/codex.js"), ("exec",), ".codex-millrace/config.toml")
OPENCODE = Agent("opencode", (PACKAGES / f"opencode-linux-{ARCH}/bin/opencode",), ("run",), "millrace.json")
QWEN_CODE = Agent(
    "qwen-code", ("node", PACKAGES / "@qwen-code/qwen-code/cli-entry.js"), (), ".qwen-millrace/settings.json"
)


class Workspace:
    """One agent's home and project, set up for the server at `url`."""

    def __init__(self, agent: Agent, url: str, **env: str) -> None:
        self.agent = agent
        self.folder = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
        self.home = Path(self.folder.name, "home")
        self.project = Path(self.folder.name, "mill")
        # Codex does not take a home within its temporary directory.
        temporary = self.home / "tmp"
        temporary.mkdir(parents=True)
        self.env = {"PATH": os.environ["PATH"], "HOME": str(self.home), "TMPDIR": str(temporary)}
        self.env[agent.key_variable] = "dummy"
        self.env.update(CODEX_HOME=f"{self.home}/.codex-millrace", QWEN_HOME=f"{self.home}/.qwen-millrace")
        self.env["OPENCODE_CONFIG"] = OPENCODE.settings
        self.env.update(env)
        subprocess.run(["git", "init", "--quiet", self.project], check=True)
        command: list[str | Path] = [scripted.BIN / "millctl", "agent-config", agent.name, "--url", url]
        settings = (self.home if agent.settings.startswith(".") else self.project) / agent.settings
        settings.parent.mkdir(exist_ok=True)
        settings.write_bytes(subprocess.run(command, env=self.env, capture_output=True, check=True).stdout)

    def close(self) -> None:
        self.folder.cleanup()

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*self.agent.command, *self.agent.batch, *arguments],
            check=False,
            cwd=self.project,
            env=self.env,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )


def png() -> bytes:
    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header = struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0)
    pixels = zlib.compress(bytes(9 * 8))
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", pixels) + chunk(b"IEND", b"")
