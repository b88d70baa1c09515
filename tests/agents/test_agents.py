"""Real coding agents run one short task through the scripted model, with published chat templates.

Start the tests with `make test-agents`.
"""

import contextlib
import os
import sys
import tempfile
import unittest
from pathlib import Path

import scripted
from agents import CLAUDE_CODE, CODEX, OPENCODE, QWEN_CODE, Workspace, png
from relay import Relay, glm_call, xml_call

CONTEXT = 65536
TASK = "What does the file say?"
NOTE = "the sluice opens at dawn"
ANSWER = "It names a time."
CACHED_MIN = 0.95
GLM_MARKUP = ["<tool_call>", "<arg_key>", "</arg_key><arg_value>", "</arg_value></tool_call>"]


class Agents(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        folder = cls.enterClassContext(tempfile.TemporaryDirectory())
        cls.model = scripted.Model(Path(folder, "model"), CONTEXT, scripted.published_template("qwen3_8"))
        cls.server = cls.enterClassContext(cls.model.serving())

    def prepare(self, agent, tool):
        self.tool = tool
        self.relay = self.enterContext(Relay(self.model, self.server.url, self.answer))
        self.workspace = self.enterContext(contextlib.closing(Workspace(agent, self.relay.url)))
        self.note = self.workspace.project / "note.txt"
        self.note.write_text(NOTE + "\n")

    def answer(self, exchange):
        # Agents also ask for titles and summaries, without tools.
        if not exchange.offers(self.tool):
            return ANSWER
        exchange.kind = "turn"
        return ANSWER if self.relay.of_kind("turn") else self.first_answer

    def run_agent(self, first_answer, *arguments):
        self.first_answer = first_answer
        done = self.workspace.run(*arguments, TASK)
        report = f"{self.relay.errors()}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
        self.assertEqual(done.returncode, 0, report)
        self.assertIn(ANSWER, done.stdout, report)
        self.assertEqual(self.relay.errors(), [])
        return self.relay.of_kind("turn")

    def assert_cached(self, turn):
        tokens, cached = turn.prompt_counts()
        print(f"{cached} of {tokens} tokens cached ({cached / tokens:.1%}) ... ", end="", file=sys.stderr)
        self.assertGreaterEqual(cached / tokens, CACHED_MIN)

    def round_trip(self, call_arguments, *arguments):
        first, second = self.run_agent(xml_call(self.tool, call_arguments), *arguments)[:2]
        self.assertFalse(NOTE in first.text)
        self.assertTrue(NOTE in second.text, f"the tool's result is missing: {second.text[-1500:]}")
        self.assert_cached(second)

    def test_claude_code(self):
        self.prepare(CLAUDE_CODE, "Read")
        self.round_trip({"file_path": self.note})

    def test_codex_at_high_effort(self):
        self.prepare(CODEX, "exec_command")
        self.round_trip({"cmd": "cat note.txt"}, "--config", "model_reasoning_effort=high")

    def test_opencode(self):
        self.prepare(OPENCODE, "read")
        self.round_trip({"filePath": self.note})

    def test_qwen_code(self):
        self.prepare(QWEN_CODE, "read_file")
        self.round_trip({"file_path": self.note})

    def test_agents_go_on_after_an_image(self):
        """test_sessions.py has the other two agents."""
        for agent, tool, key in [(OPENCODE, "read", "filePath"), (QWEN_CODE, "read_file", "file_path")]:
            with self.subTest(agent.name):
                self.prepare(agent, tool)
                image = self.workspace.project / "sketch.png"
                image.write_bytes(png())
                self.assertGreaterEqual(len(self.run_agent(xml_call(tool, {key: image}))), 2)

    def test_a_quoted_command_is_not_run(self):
        self.prepare(CODEX, "exec_command")
        call = xml_call("exec_command", {"cmd": "cat note.txt"})
        turns = self.run_agent(f"A call looks so:\n```xml\n{call}\n```\n{ANSWER}")
        self.assertEqual(len(turns), 1)

    def test_claude_codes_second_question_keeps_its_history(self):
        """GLM's template drops the reasoning before a new question. MILLRACE_AGENT_TEMPLATE may name another."""
        template = Path(os.environ.get("MILLRACE_AGENT_TEMPLATE") or scripted.published_template("glm5_2"))
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.model = scripted.Model(Path(folder, "model"), CONTEXT, template, [*scripted.MARKUP, *GLM_MARKUP])
        self.server = self.enterContext(self.model.serving())
        self.prepare(CLAUDE_CODE, "Read")
        self.note.write_text(f"{NOTE}\n" * 400)
        write_call = glm_call if "<arg_key>" in template.read_text() else xml_call
        self.run_agent(write_call("Read", {"file_path": self.note}))
        self.assert_cached(self.run_agent(ANSWER, "--continue")[2])
