"""Real coding agents, with their default settings, read a file through the scripted model.

A relay between agent and server adds the sampling fields that script each answer, and changes nothing else.
Start the tests with `make test-agents`.
"""

import contextlib
import http.client
import http.server
import json
import os
import platform
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import unittest
import zlib
from pathlib import Path

import scripted

if [name for _, name in socket.if_nameindex()] != ["lo"]:
    raise RuntimeError("the agents may run only in a network namespace that has only loopback; use `make test-agents`")

PACKAGES = Path(os.environ["MILLRACE_AGENTS"])
ARCH = {"x86_64": "x64", "aarch64": "arm64"}[platform.machine()]
CONTEXT = 32768
KEY = "dummy"
TASK = "What does the file say?"
NOTE = "the sluice opens at dawn"
ANSWER = "It names a time."
CACHED_MIN = 0.95
# As in GLM's template, a new question drops the reasoning before it unless `clear_thinking` is false.
REASONING = (
    "{% set later = messages[loop.index:] | map(attribute='role') | list %}"
    "{% if m.reasoning_content and (clear_thinking is false or 'user' not in later) %}"
    "<think>\n{{ m.reasoning_content }}\n</think>\n\n{% endif %}"
)
GLM_MARKUP = ["<tool_call>", "<arg_key>", "</arg_key><arg_value>", "</arg_value></tool_call>"]


class Relay(http.server.BaseHTTPRequestHandler):
    """The model makes the server's `call` when it is first offered the tool, and otherwise gives ANSWER."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name, arguments = self.server.call
        # Agents also ask for titles and summaries, without tools.
        is_turn = any(tool.get("function", tool).get("name") == name for tool in body.get("tools", []))
        is_turn = is_turn and "count_tokens" not in self.path
        text = self.server.write_call(name, arguments) if is_turn and not self.server.turns else ANSWER
        if (
            body.get("thinking", {}).get("type", "disabled") != "disabled"
            or body.get("reasoning_effort")
            or has_effort(body)
        ):
            text = "Hm.\n</think>\n\n" + text
        turn = {"request": json.dumps(body)}
        if is_turn:
            self.server.turns.append(turn)
        self.forward(json.dumps({**body, **self.server.model.script(text)}), turn)

    def do_GET(self):
        self.forward(None, {})

    def forward(self, body, turn):
        headers = {
            name: value for name, value in self.headers.items() if name.lower() not in ("content-length", "host")
        }
        with contextlib.closing(http.client.HTTPConnection(self.server.upstream, timeout=300)) as connection:
            connection.request(self.command, self.path, body, headers)
            reply = connection.getresponse()
            data = reply.read()
        turn.update(status=reply.status, reply=data.decode())
        if reply.status != 200 and body:
            self.server.errors.append(f"{self.path}: {reply.status} {data.decode()}")
        self.send_response(reply.status)
        self.send_header("Content-Type", reply.getheader("Content-Type", "text/plain"))
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


def has_effort(body):
    return bool((body.get("reasoning") or {}).get("effort") or body.get("output_config", {}).get("effort"))


def xml_call(name, arguments):
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def glm_call(name, arguments):
    parameters = "".join(f"<arg_key>{key}</arg_key><arg_value>{value}</arg_value>" for key, value in arguments.items())
    return f"<tool_call>{name}{parameters}</tool_call>"


def prompt_counts(stream):
    """The prompt's tokens and those that were cached, from a stream of any API."""
    events = [json.loads(line[5:]) for line in stream.split("\n") if line.startswith("data: {")]
    usage = [usage for event in events if (usage := event.get("response", event).get("usage"))][-1]
    if "cache_read_input_tokens" in usage:
        cached = usage["cache_read_input_tokens"]
        return usage["input_tokens"] + usage["cache_creation_input_tokens"] + cached, cached
    name = "prompt_tokens" if "prompt_tokens" in usage else "input_tokens"
    return usage[name], usage[name + "_details"]["cached_tokens"]


def png():
    def chunk(kind, data):
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    header, pixels = struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0), zlib.compress(bytes(9 * 8))
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", pixels) + chunk(b"IEND", b"")


class Agents(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        cls.model = scripted.Model(Path(folder, "model"), CONTEXT, scripted.XML_TEMPLATE)
        cls.upstream = stack.enter_context(cls.model.serving()).url.removeprefix("http://")

    def setUp(self):
        # Codex does not take a home under /tmp.
        folders = [tempfile.TemporaryDirectory(dir=parent) for parent in (PACKAGES.parent, None)]
        for folder in folders:
            self.addCleanup(folder.cleanup)
        self.home, self.project = (Path(folder.name) for folder in folders)
        subprocess.run(["git", "init", "--quiet", self.project], check=True)
        self.note = self.project / "note.txt"
        self.note.write_text(NOTE + "\n")
        self.relay = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay)
        self.relay.model, self.relay.upstream, self.relay.turns, self.relay.errors = self.model, self.upstream, [], []
        self.relay.write_call = xml_call
        threading.Thread(target=self.relay.serve_forever, daemon=True).start()
        self.addCleanup(self.relay.server_close)
        self.addCleanup(self.relay.shutdown)
        self.url = f"http://127.0.0.1:{self.relay.server_port}"

    def run_agent(self, command, variables, call):
        self.relay.call = call
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), **variables}
        done = subprocess.run(
            command,
            check=False,
            cwd=self.project,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=400,
        )
        report = f"{self.relay.errors}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
        self.assertEqual(done.returncode, 0, report)
        self.assertIn(ANSWER, done.stdout, report)

    def round_trip(self, command, variables, call):
        self.run_agent(command, variables, call)
        self.assertEqual(self.relay.errors, [])
        first, second = self.relay.turns[:2]
        self.assertFalse(NOTE in first["request"])
        self.assertTrue(NOTE in second["request"], f"the tool's result is missing: {second['request'][-1500:]}")
        tokens, cached = prompt_counts(second["reply"])
        print(f"{cached} of {tokens} tokens cached ({cached / tokens:.1%}) ... ", end="", file=sys.stderr)
        self.assertGreaterEqual(cached / tokens, CACHED_MIN)

    def claude_code(self):
        variables = {"ANTHROPIC_BASE_URL": self.url, "ANTHROPIC_AUTH_TOKEN": KEY, "ANTHROPIC_MODEL": scripted.NAME}
        variables["ANTHROPIC_DEFAULT_HAIKU_MODEL"] = scripted.NAME
        return [PACKAGES / f"@anthropic-ai/claude-code-linux-{ARCH}/claude", "--print", TASK], variables

    def test_claude_code(self):
        self.round_trip(*self.claude_code(), ("Read", {"file_path": self.note}))

    def test_claude_code_goes_on_after_an_image(self):
        (self.project / "sketch.png").write_bytes(png())
        self.run_agent(*self.claude_code(), ("Read", {"file_path": self.project / "sketch.png"}))
        self.assertEqual([turn["status"] for turn in self.relay.turns], [200, 400, 200])

    def test_claude_codes_second_question_keeps_its_history(self):
        """MILLRACE_AGENT_TEMPLATE may name a published template, such as GLM's."""
        template = self.home / "template.jinja"
        published = os.environ.get("MILLRACE_AGENT_TEMPLATE")
        own = scripted.XML_TEMPLATE.read_text().replace("{{ m.content }}", REASONING + "{{ m.content }}")
        template.write_text(Path(published).read_text() if published else own)
        self.relay.model = scripted.Model(self.home / "model", CONTEXT, template, [*scripted.MARKUP, *GLM_MARKUP])
        self.relay.write_call = glm_call if "<arg_key>" in template.read_text() else xml_call
        self.note.write_text(f"{NOTE}\n" * 400)
        command, variables = self.claude_code()
        with self.relay.model.serving() as server:
            self.relay.upstream = server.url.removeprefix("http://")
            self.run_agent(command, variables, ("Read", {"file_path": self.note}))
            self.run_agent([*command[:2], "--continue", "And when is that?"], variables, self.relay.call)
        tokens, cached = prompt_counts(self.relay.turns[2]["reply"])
        print(f"then {cached} of {tokens} ({cached / tokens:.1%}) ... ", end="", file=sys.stderr)
        self.assertGreaterEqual(cached / tokens, CACHED_MIN)

    def test_codex(self):
        (self.home / ".codex").mkdir()
        (self.home / ".codex/config.toml").write_text(
            f'model = "{scripted.NAME}"\nmodel_provider = "millrace"\n[model_providers.millrace]\nname = "Millrace"\n'
            f'base_url = "{self.url}/v1"\nenv_key = "MILLRACE_API_KEY"\n'
        )
        command = ["node", PACKAGES / "@openai/codex/bin/codex.js", "exec", TASK]
        self.round_trip(command, {"MILLRACE_API_KEY": KEY}, ("exec_command", {"cmd": "cat note.txt"}))

    def test_opencode(self):
        options = {"baseURL": f"{self.url}/v1", "apiKey": KEY}
        provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {scripted.NAME: {}}}
        config = {"model": f"millrace/{scripted.NAME}", "provider": {"millrace": provider}}
        (self.project / "opencode.json").write_text(json.dumps(config))
        command = [PACKAGES / f"opencode-linux-{ARCH}/bin/opencode", "run", TASK]
        self.round_trip(command, {}, ("read", {"filePath": self.note}))

    def test_qwen_code(self):
        variables = {"OPENAI_BASE_URL": f"{self.url}/v1", "OPENAI_API_KEY": KEY, "OPENAI_MODEL": scripted.NAME}
        command = ["node", PACKAGES / "@qwen-code/qwen-code/cli-entry.js", TASK]
        self.round_trip(command, variables, ("read_file", {"file_path": self.note}))
