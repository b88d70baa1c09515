"""Real coding agents wait for a busy server, and show its errors. The node runs the mock engine."""

import contextlib
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai
import scripted
from agents import CODEX, QWEN_CODE, Workspace
from relay import Relay

# isort: split
import client

CONTEXT = 1 << 20
# Over the 15 s between keep-alives. The agents' defaults are four and five minutes.
IDLE_TIMEOUT_S = 25
CODEX_IDLE_TIMEOUT = ("--config", f"model_providers.millrace.stream_idle_timeout_ms={IDLE_TIMEOUT_S * 1000}")


class MockModel(scripted.Model):
    def script(self, text):
        """The mock engine's tokens are random, so a letter ends the answer."""
        return {"min_tokens": 8, "stop": list("abcd"), "stop_sequences": list("abcd")}


class Waits(unittest.TestCase):
    def setUp(self):
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.model = MockModel(Path(folder, "model"), CONTEXT, scripted.published_template("qwen3_coder"))
        self.pool = self.enterContext(ThreadPoolExecutor(max_workers=8))
        self.server = self.enterContext(
            self.model.serving(["--checksum-engine=1000", "--max-num-seqs=1", f"--kv-blocks={CONTEXT // 16}"])
        )

    @contextlib.contextmanager
    def long_stream(self):
        """Takes the node's only row."""
        body = {"prompt": "Hi", "max_tokens": CONTEXT // 2, "ignore_eos": True}
        stop = threading.Event()
        with contextlib.closing(client.events(f"{self.server.url}/v1/completions", body)) as events:
            next(events)
            reading = self.pool.submit(lambda: any(stop.is_set() for _ in events))
            try:
                yield
            finally:
                stop.set()
                self.assertTrue(reading.result(), "the long stream has ended early")

    def start(self, agent, *arguments, **env):
        """Returns the agent's relay and its future result, once the server has answered its first request."""
        relay = self.enterContext(Relay(self.model, self.server.url, lambda _: ""))
        workspace = self.enterContext(contextlib.closing(Workspace(agent, relay.url, **env)))
        done = self.pool.submit(workspace.run, *arguments, "Say hello.")
        self.server.wait("a status", lambda: any(exchange.status for exchange in relay.exchanges))
        return relay, done

    def assert_succeeds(self, done):
        self.assertEqual(done.result().returncode, 0, done.result().stderr[-2000:])

    def sdk_response(self):
        sdk = openai.OpenAI(base_url=f"{self.server.url}/v1", api_key="dummy", max_retries=0)
        with sdk, sdk.responses.stream(model=scripted.NAME, input="Hi", extra_body=self.model.script("")) as stream:
            return [event.type for event in stream], stream.get_final_response()

    def test_keep_alives_reset_the_idle_timeouts(self):
        with self.long_stream():
            sdk = self.pool.submit(self.sdk_response)
            qwen = self.pool.submit(self.start, QWEN_CODE, QWEN_STREAM_IDLE_TIMEOUT_MS=str(IDLE_TIMEOUT_S * 1000))
            agents = [self.start(CODEX, *CODEX_IDLE_TIMEOUT), qwen.result()]
            time.sleep(IDLE_TIMEOUT_S + 10)
            for relay, done in agents:
                self.assertEqual([exchange.status for exchange in relay.exchanges], [200])
                self.assertFalse(done.done())
        for _, done in agents:
            self.assert_succeeds(done)
        events, response = sdk.result()
        self.assertGreater(events.count("response.in_progress"), 1)
        self.assertEqual(response.status, "completed")

    def outlast_refusals(self, code):
        """Six tries that are a second apart would be over before the stream is."""
        with self.long_stream():
            relay, done = self.start(CODEX)
            time.sleep(20)
        self.assert_succeeds(done)
        self.assertIn(f'"code":"{code}"', relay.errors()[0])

    def test_codex_outlasts_its_tenants_limit(self):
        self.server.millctl("tenants set default --running-max 1")
        self.outlast_refusals("rate_limit_exceeded")

    def test_codex_outlasts_a_full_gateway(self):
        self.server.millctl("config set request.running_max=1")
        self.outlast_refusals("capacity")

    def test_codex_shows_the_error_of_a_stream(self):
        """The request fails when its tenant is deleted."""
        key = self.server.query("tenants create guest --allow-unauthenticated")["key"]
        self.model.script = lambda _: {"ignore_eos": True}
        _, done = self.start(CODEX, MILLRACE_API_KEY=key)
        self.server.millctl("tenants delete guest --yes")
        self.assertIn("was deleted", done.result().stderr)
