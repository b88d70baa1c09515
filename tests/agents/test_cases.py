"""Requests that coding agents send, and model output that they must survive, against a running server.

Each line of cases.jsonl has a request, which is sent with and without streaming. `setup.model_writes` scripts the
answer, and `setup.template` selects the XML template. `right` has a `status` and, by JSON pointer, `present`,
`equals`, `json_equals` (the value is JSON text), `matches` and `at_most`.
"""

import json
import sys
import tempfile
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import scripted

CASES = [json.loads(line) for line in Path(__file__).with_name("cases.jsonl").read_text().splitlines()]
DSML = (
    '<｜DSML｜{0}>\n<｜DSML｜invoke name="f">\n<｜DSML｜parameter name="a" string="false">7</｜DSML｜parameter>\n'
    "</｜DSML｜invoke>\n</｜DSML｜{0}>"
)
# The text in a chat template that chooses a tool format, and the call f(a=7) in that format.
FORMATS = {
    "<minimax:tool_call>": '<minimax:tool_call>\n<invoke name="f">\n<parameter name="a">7</parameter>\n</invoke>\n'
    "</minimax:tool_call>",
    "<|start_of_role|>": '<|tool_call|>[{"name": "f", "arguments": {"a": 7}}]',
    "<function_calls>": "<function_calls>f(a=7)</function_calls>",
    "[func_name1(": "[f(a=7)]",
    "</arg_key><arg_value> <arg_key>": "<tool_call>f<arg_key>a</arg_key><arg_value>7</arg_value></tool_call>",
    "<TOOLCALL>": '<TOOLCALL>[{"name": "f", "arguments": {"a": 7}}]</TOOLCALL>',
    "<｜DSML｜function_calls>": DSML.format("function_calls"),
    "<｜DSML｜tool_calls>": DSML.format("tool_calls"),
    "<|tool_call> <channel|>": "<|tool_call>call:f{a:7}<tool_call|>",
}


def post(cluster, path, body):
    status, text = client.fetch(cluster.url + path, body)
    if status != 200 or not body["stream"]:
        return status, json.loads(text)
    events = [json.loads(line[5:]) for line in text.split("\n") if line.startswith("data: {")]
    whole = {"/v1/chat/completions": whole_chat, "/v1/responses": whole_response, "/v1/messages": whole_message}
    return status, whole[path](events)


def whole_chat(events):
    message, finish = {"content": "", "tool_calls": []}, None
    for choice in (choice for event in events for choice in event["choices"]):
        message["content"] += choice["delta"].get("content", "")
        for call in choice["delta"].get("tool_calls", []):
            if "id" in call:
                message["tool_calls"].append(call)
            else:
                message["tool_calls"][call["index"]]["function"]["arguments"] += call["function"]["arguments"]
        finish = choice["finish_reason"]
    return {"choices": [{"message": message, "finish_reason": finish}], "usage": events[-1]["usage"]}


def whole_response(events):
    items = [event["item"] for event in events if event["type"] == "response.output_item.done"]
    return {**events[-1]["response"], "output": items}


def whole_message(events):
    return {**events[0]["message"], **events[-2]["delta"]}


def at(value, pointer):
    for key in pointer.split("/")[1:]:
        value = value[int(key) if isinstance(value, list) else key]
    return value


class Cases(unittest.TestCase):
    def test_with_a_template_that_knows_no_tools(self):
        self.run_cases(None, [case for case in CASES if "template" not in case.get("setup", {})])

    def test_with_xml_calls_and_reasoning(self):
        self.run_cases(scripted.XML_TEMPLATE, [case for case in CASES if "template" in case.get("setup", {})])

    def test_a_template_chooses_its_tool_format(self):
        parameters = {"type": "object", "properties": {"a": {"type": "integer"}}, "required": ["a"]}
        body = {"model": scripted.NAME, "messages": [{"role": "user", "content": "Call f."}], "max_tokens": 200}
        body["tools"] = [{"type": "function", "function": {"name": "f", "parameters": parameters}}]
        call = "/choices/0/message/tool_calls/0/function"
        right = {"status": 200, "json_equals": {f"{call}/arguments": {"a": 7}}}
        right["equals"] = {f"{call}/name": "f", "/choices/0/finish_reason": "tool_calls"}
        for sign, text in FORMATS.items():
            with self.subTest(sign), tempfile.TemporaryDirectory() as folder:
                template = Path(folder, "template.jinja")
                template.write_text(sign + "{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% endfor %}")
                model = scripted.Model(Path(folder, "model"), 1024, template, [text])
                with model.serving() as cluster:
                    for choice in ("auto", "required"):
                        for stream in ({"stream": False}, {"stream": True, "stream_options": {"include_usage": True}}):
                            asked = {**body, **model.script(text), **stream, "tool_choice": choice}
                            self.check(right, *post(cluster, "/v1/chat/completions", asked))

    def run_cases(self, template, cases):
        self.assertTrue(cases)
        with tempfile.TemporaryDirectory() as folder:
            model = scripted.Model(Path(folder, "model"), 8192, template)
            with model.serving() as cluster:
                for case, stream in ((case, stream) for case in cases for stream in (False, True)):
                    body = {"seed": 1, **case["body"], "model": scripted.NAME, "stream": stream}
                    if text := case.get("setup", {}).get("model_writes"):
                        body.update(model.script(text))
                    if stream and case["path"] == "/v1/chat/completions":
                        body["stream_options"] = {"include_usage": True}
                    with self.subTest(case["name"], stream=stream):
                        self.check(case["right"], *post(cluster, case["path"], body))

    def check(self, right, status, reply):
        self.assertEqual(status, right["status"], reply)
        for pointer in right.get("present", []):
            at(reply, pointer)
        checks = {
            "equals": self.assertEqual,
            "json_equals": lambda got, want, note: self.assertEqual(json.loads(got), want, note),
            "matches": self.assertRegex,
            "at_most": self.assertLessEqual,
        }
        for name, check in checks.items():
            for pointer, want in right.get(name, {}).items():
                check(at(reply, pointer), want, reply)
