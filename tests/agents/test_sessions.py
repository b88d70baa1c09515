"""Real coding agents finish sessions that are longer than the context, with Qwen3.8's template and three gateways.

If MILLRACE_AGENT_SHAPES names a folder, the shape of each test's requests is written there.
"""

import contextlib
import json
import os
import random
import re
import tempfile
import unittest
from pathlib import Path

import scripted
import shapes
from agents import CLAUDE_CODE, CODEX, OPENCODE, QWEN_CODE, Workspace, png
from relay import Relay, xml_call
from terminal import Terminal

TASK = "Please read all the logs of the mill and tell me what they say."
SUBTASK = "Check the weir."
FINDING = "Its gate is shut."
SUMMARY = "<summary><state_snapshot>Some logs were read.</state_snapshot></summary>"
ANSWER = "Every log is read."
WORDS = "water wheel gate stone grain river level flow night morning open shut high low the at and of".split()  # noqa: SIM905
# Each word is a token.
LOG_LINES = 100
LINE_WORDS = 20
COMPACTION = re.compile("summar|state_snapshot", re.IGNORECASE)


class Sessions(unittest.TestCase):
    def prepare(self, agent, context, kind_of):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        model = scripted.Model(Path(folder, "model"), context, scripted.published_template("qwen3_8"))
        server = self.enterContext(model.serving([f"--kv-blocks={context // 4}"], gateways=3))
        self.kind_of = kind_of
        self.relay = self.enterContext(Relay(model, server.url, self.answer))
        self.workspace = self.enterContext(contextlib.closing(Workspace(agent, self.relay.url)))
        self.addCleanup(self.record)
        self.image = self.workspace.project / "sketch.png"
        self.image.write_bytes(png())
        # The logs alone have more tokens than the context.
        self.logs = [self.write_log(number) for number in range(context // (LOG_LINES * LINE_WORDS) + 1)]

    def write_log(self, number):
        source = random.Random(number)
        lines = [" ".join(source.choices(WORDS, k=LINE_WORDS)) for _ in range(LOG_LINES)]
        path = self.workspace.project / f"log{number}"
        path.write_text("\n".join([*lines, f"end of {path.name}.\n"]))
        return path

    def record(self):
        if folder := os.environ.get("MILLRACE_AGENT_SHAPES"):
            shapes.write(Path(folder, self.id().rpartition(".test_")[2] + ".jsonl"), self.relay.exchanges)

    def answer(self, exchange):
        exchange.kind = self.kind_of(exchange)
        if exchange.kind == "turn":
            step = self.steps.pop(0) if self.steps else ANSWER
            return step(exchange) if callable(step) else step
        if exchange.kind == "subagent":
            return FINDING if self.relay.of_kind("subagent") else self.subagent_call
        return {"compaction": SUMMARY, "title": '{"title": "Mill logs"}'}.get(exchange.kind, "Nothing.")

    def run_agent(self, *arguments):
        done = self.workspace.run(*arguments)
        report = f"{self.relay.errors()}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
        self.assertEqual(done.returncode, 0, report)
        self.assertIn(ANSWER, done.stdout, report)

    def assert_sent(self, words):
        self.assertTrue(any(words in it.text for it in self.relay.exchanges), f"no request has {words!r}")

    def assert_finished(self):
        """The agent has read every log, and has compacted in time, but not at every step."""
        self.assertEqual(self.relay.errors(), [])
        self.assertEqual(self.steps, [])
        for log in self.logs:
            self.assert_sent(f"end of {log.name}.")
        self.assertIn(len(self.relay.of_kind("compaction")), range(1, len(self.logs) // 3))

    def assert_subagent_reported(self):
        self.assertIn("end of log0.", self.relay.of_kind("subagent")[1].text)
        self.assertTrue(any(FINDING in turn.text for turn in self.relay.of_kind("turn")))

    def ask_claude_code(self):
        """Goes through the dialogs of a first start, and types the task."""
        terminal = self.enterContext(contextlib.closing(Terminal(self.workspace)))
        terminal.answer("Trust this folder?", "\x1b[B")
        terminal.answer("Yes, I trust this folder")
        terminal.answer("Choose the text style")
        terminal.answer("Security notes")
        terminal.answer("mode on", TASK)
        terminal.answer(TASK)
        return terminal

    def test_claude_code_session(self):
        self.prepare(CLAUDE_CODE, 65536, claude_code_kind)
        reads = [xml_call("Read", {"file_path": path}) for path in (self.image, *self.logs)]
        self.subagent_call = reads[1]
        delegate = xml_call("Agent", {"description": "Weir", "prompt": SUBTASK})
        self.steps = [delegate, xml_call("Bash", {"command": "touch made"}), *reads]
        terminal = self.ask_claude_code()
        terminal.answer("Do you want to proceed?")
        terminal.expect(ANSWER)
        self.steps = ["It was dawn."]
        terminal.answer(ANSWER, "And when?")
        terminal.answer("And when?")
        terminal.expect("It was dawn.")
        self.assert_finished()
        self.assert_subagent_reported()
        self.assert_sent('"type": "image"')
        self.assertTrue((self.workspace.project / "made").exists())
        self.assertTrue(self.relay.of_kind("title"))

    def test_claude_code_in_a_short_context(self):
        self.prepare(CLAUDE_CODE, 32768, claude_code_kind)
        self.steps = [xml_call("Read", {"file_path": log}) for log in self.logs]
        self.run_agent(TASK)
        self.assert_finished()

    def test_codex_session(self):
        def wait(exchange):
            agent = json.loads(exchange.messages[-1]["output"])["agent_id"]
            return xml_call("multi_agent_v1__wait_agent", {"targets": json.dumps([agent]), "timeout_ms": 298765})

        self.prepare(CODEX, 32768, codex_kind)
        reads = [xml_call("exec_command", {"cmd": f"cat {log.name}"}) for log in self.logs]
        self.subagent_call = reads[0]
        spawn = xml_call("multi_agent_v1__spawn_agent", {"message": SUBTASK})
        self.steps = [spawn, wait, xml_call("view_image", {"path": self.image}), *reads]
        self.run_agent(TASK)
        self.run_agent("resume", "--last", "And when?")
        self.assert_finished()
        self.assert_subagent_reported()
        self.assert_sent('"type": "input_image"')

    def test_codex_goes_on_after_results_that_overflow_the_context(self):
        """Even its request for a summary is too long then."""
        self.prepare(CODEX, 32768, codex_kind)
        # Each digit is a token.
        (self.workspace.project / "digits").write_text("1234567890\n" * 3000)
        read = xml_call("exec_command", {"cmd": "cat digits"})
        self.steps = [
            *(xml_call("exec_command", {"cmd": f"cat {log.name}"}) for log in self.logs[:6]),
            read + "\n" + read,
        ]
        self.run_agent(TASK)
        self.assertTrue(any(b"context_length_exceeded" in exchange.reply for exchange in self.relay.exchanges))

    def test_opencode_session(self):
        self.prepare(OPENCODE, 32768, chat_kind)
        self.steps = [xml_call("read", {"filePath": log}) for log in self.logs]
        self.run_agent(TASK)
        self.assert_finished()

    def test_qwen_code_session(self):
        self.prepare(QWEN_CODE, 40960, chat_kind)
        self.steps = [xml_call("read_file", {"file_path": log}) for log in self.logs]
        self.run_agent(TASK)
        self.assert_finished()


def claude_code_kind(exchange):
    last = json.dumps(exchange.messages[-2:])
    if "<summary> block" in last:
        return "compaction"
    if not exchange.offers("Read"):
        return "title" if "title" in json.dumps(exchange.body.get("output_config")) else "side"
    if "SUGGESTION MODE" in last:
        return "side"
    return "subagent" if "x-claude-code-agent-id" in exchange.headers else "turn"


def codex_kind(exchange):
    if exchange.headers["thread-id"] != exchange.headers["session-id"]:
        return "subagent"
    return json.loads(exchange.headers["x-codex-turn-metadata"])["request_kind"]


def chat_kind(exchange):
    if exchange.offers("read") or exchange.offers("read_file"):
        return "turn"
    return "compaction" if COMPACTION.search(json.dumps(exchange.messages[-1])) else "title"
