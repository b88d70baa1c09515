"""Stored responses in a real S3 server, through the OpenAI SDK and the Vercel AI SDK.

Start the tests with `make test-agents`.
"""

import contextlib
import http.server
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import unittest
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import openai
import scripted
from agents import PACKAGES  # It refuses to load outside the network namespace.
from batch_api import BatchApi, lines_of
from client import fetch, send
from cluster import Process, wait_for
from openai.types.responses import ResponseItemList
from relay import xml_call
from test_agents import ANSWER, CONTEXT

# The namespace is the test's own, so the port is free.
S3_ADDRESS = "127.0.0.1:9000"
S3_USER, S3_PASSWORD = "millrace-test", "millrace-test-password"
WAIT_MAX_S = 120
REMARK = "Let me look."
TOOL = {
    "type": "function",
    "name": "read",
    "parameters": {"type": "object", "properties": {"path": {"type": "string"}}},
}


class Relay(http.server.BaseHTTPRequestHandler):
    """Scripts a remark and a call, and ANSWER once the request has the call's result."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(body)
        has_result = any(item.get("type") == "function_call_output" for item in body["input"])
        script = self.server.model.script(ANSWER if has_result else REMARK + xml_call("read", {"path": "a"}))
        with send(self.server.upstream + self.path, {**body, **script}) as reply:
            data = reply.read()
        self.send_response(reply.status)
        self.send_header("Content-Type", reply.headers["Content-Type"])
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *_):
        pass


class StoredInS3(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = contextlib.ExitStack()
        cls.addClassCleanup(stack.close)
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cls.bucket = folder / "s3/bucket"
        cls.bucket.mkdir(parents=True)
        command = [os.environ["MILLRACE_MINIO"], "server", "--quiet", "--address", S3_ADDRESS, folder / "s3"]
        settings = {"MINIO_ROOT_USER": S3_USER, "MINIO_ROOT_PASSWORD": S3_PASSWORD, "HOME": str(folder)}
        settings.update(MINIO_BROWSER="off", MINIO_UPDATE="off")
        cls.s3 = stack.enter_context(Process(command, settings))
        wait_for("MinIO", lambda: fetch(f"http://{S3_ADDRESS}/minio/health/cluster")[0] == 200, [cls.s3])
        cls.model = scripted.Model(folder / "model", CONTEXT, scripted.XML_TEMPLATE)
        keys = {"AWS_ACCESS_KEY_ID": S3_USER, "AWS_SECRET_ACCESS_KEY": S3_PASSWORD}
        keys["AWS_ENDPOINT_URL"] = f"http://{S3_ADDRESS}"
        # With keys, the client has no reason to ask a metadata service. If it did, it would ask this one.
        cls.metadata = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        keys["AWS_METADATA_ENDPOINT"] = f"http://127.0.0.1:{cls.metadata.getsockname()[1]}"
        cls.cluster = stack.enter_context(cls.model.serving(["--response-store", "s3://bucket/some/prefix"], keys))
        cls.client = stack.enter_context(
            openai.OpenAI(base_url=f"{cls.cluster.url}/v1", api_key="EMPTY", max_retries=0)
        )
        wait_for("the first write", lambda: cls.create(input="Hello").store)

    def tearDown(self):
        self.assertEqual(select.select([self.metadata], [], [], 0)[0], [], "the metadata service was asked")

    @classmethod
    def create(cls, text=ANSWER, client=None, **fields):
        responses = (client or cls.client).responses
        return responses.create(model=scripted.NAME, extra_body=cls.model.script(text), **fields)

    def objects(self, response):
        return list(self.bucket.glob(f"some/prefix/v1/*/*/{response.id}"))

    def test_openai_sdk_continues_reads_lists_and_deletes(self):
        responses, question = self.client.responses, "What does the file say? " * 20
        first = self.create(REMARK + xml_call("read", {"path": "a"}), input=question, tools=[TOOL])
        result = {"type": "function_call_output", "call_id": first.output[1].call_id, "output": "Dawn."}
        *_, last = self.create(input=[result], tools=[TOOL], previous_response_id=first.id, stream=True)
        second = last.response
        self.assertEqual((second.output_text, second.previous_response_id, second.store), (ANSWER, first.id, True))
        self.assertGreater(second.usage.input_tokens_details.cached_tokens, first.usage.input_tokens - 32)
        self.assertEqual(responses.retrieve(second.id).to_dict(), second.to_dict())
        items = list(responses.input_items.list(second.id, limit=1, order="asc"))
        self.assertEqual([item.type for item in items], ["message", "message", "function_call", "function_call_output"])
        self.assertEqual([item.id for item in items[1:3]], [item.id for item in first.output])

        third = self.create(input="Thanks", previous_response_id=second.id)
        self.assertEqual(len(self.objects(first)), 1)
        responses.delete(first.id)
        self.assertEqual(self.objects(first), [])
        self.assertRaises(openai.NotFoundError, responses.retrieve, first.id)
        self.assertRaises(openai.NotFoundError, responses.delete, first.id)
        with self.assertRaisesRegex(openai.BadRequestError, first.id):
            self.create(input="And?", previous_response_id=third.id)

    def test_jobs_and_conversations(self):
        api = BatchApi(self.cluster.url)
        line = {"messages": [{"role": "user", "content": "Hi"}], **self.model.script(ANSWER)}
        batch = api.create(lines_of([line] * 20))
        rows = api.rows(wait_for("the batch's end", lambda: api.ended(batch))["output_file_id"])
        self.assertEqual([row["response"]["body"]["choices"][0]["message"]["content"] for row in rows], [ANSWER] * 20)

        conversation = self.client.conversations.create().id
        *_, last = self.create(input="Hi", conversation=conversation, background=True, stream=True)
        self.assertEqual(last.response.output_text, ANSWER)
        items = self.client.conversations.items.list(conversation, order="asc")
        self.assertEqual([item.content[0].text for item in items], ["Hi", ANSWER])

    def test_listed_items_have_the_types_of_the_openai_sdk(self):
        given = [
            {"role": "developer", "content": "Be brief."},
            {"role": "user", "content": [{"type": "input_text", "text": "Hi"}]},
            {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm."}]},
            {"role": "assistant", "content": "Hello"},
            {"type": "function_call", "call_id": "a", "name": "read", "arguments": "{}"},
            {"type": "function_call_output", "call_id": "a", "output": [{"type": "input_text", "text": "1"}]},
            {"type": "custom_tool_call", "call_id": "b", "name": "patch", "input": "x"},
            {"type": "custom_tool_call_output", "call_id": "b", "output": "2"},
            {"type": "tool_search_call", "call_id": "c", "arguments": {}},
            {"type": "tool_search_output", "call_id": "c", "tools": []},
            {"type": "additional_tools", "tools": []},
        ]
        last = self.create(input="Go on", previous_response_id=self.create(input=given).id)
        text = self.client.responses.input_items.with_raw_response.list(last.id).text
        listed = ResponseItemList.model_validate_json(text, strict=True)
        self.assertEqual(len({item.id for item in listed.data}), len(given) + 2)
        self.assertEqual((listed.first_id, listed.data[0].content[0].text), (listed.data[0].id, "Go on"))

    def test_vercel_ai_sdk_finishes_its_default_tool_loop(self):
        relay = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Relay)
        relay.model, relay.upstream, relay.requests = self.model, self.cluster.url, []
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        self.addCleanup(relay.server_close)
        self.addCleanup(relay.shutdown)
        # Node.js looks for packages above the script.
        with tempfile.TemporaryDirectory(dir=PACKAGES.parent) as folder:
            script = shutil.copy(Path(__file__).with_name("tool_loop.mjs"), folder)
            command = ["node", script, f"http://127.0.0.1:{relay.server_port}/v1", scripted.NAME]
            self.assertEqual(json.loads(subprocess.check_output(command, timeout=WAIT_MAX_S)), [ANSWER, ANSWER])
        refers = [any(item.get("type") == "item_reference" for item in body["input"]) for body in relay.requests]
        self.assertEqual(refers, [False, True, False, True])

    def test_a_tenants_responses_go_with_it(self):
        key = self.cluster.query("tenants create acme --allow-unauthenticated")["key"]
        own = self.create(client=self.client.with_options(api_key=key), input="Hi")
        self.assertEqual(len(self.objects(own)), 1)
        self.assertRaises(openai.NotFoundError, self.client.responses.retrieve, own.id)
        self.cluster.millctl("tenants delete acme --yes")
        wait_for("the removal of its response", lambda: not self.objects(own))

    def test_requests_are_served_while_s3_hangs(self):
        first = self.create(input="Hi")
        self.s3.send_signal(signal.SIGSTOP)
        try:
            unstored = self.create(input="Hi")
            self.assertEqual((unstored.output_text, unstored.store), (ANSWER, False))
            self.assertEqual(unstored.millrace_store_error["code"], "store_unavailable")
            with self.assertRaises(openai.InternalServerError) as refused:
                self.create(input="On", previous_response_id=first.id)
            self.assertEqual((refused.exception.status_code, refused.exception.code), (503, "store_unavailable"))
        finally:
            self.s3.send_signal(signal.SIGCONT)
        wait_for("a write", lambda: self.create(input="Hi").store)
        self.assertTrue(self.create(input="On", previous_response_id=first.id).store)
