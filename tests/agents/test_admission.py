"""Session admission as clients see it: no wait beside an idle node, and no silent wait behind nginx."""

import contextlib
import os
import random
import subprocess
import tempfile
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anthropic
import openai
import scripted
from agents import CLAUDE_CODE, Workspace
from relay import Relay
from test_waits import MockModel

# isort: split
import client

NGINX_URL = "http://127.0.0.1:8099"
# nginx answers 504 after 60 s without a byte.
WAIT_S = 70


def tokens(seed, count):
    return random.Random(seed).choices(range(40, 120), k=count)


class Admission(unittest.TestCase):
    def serve(self, context, *flags, env=None):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.model = MockModel(self.folder / "model", context, scripted.published_template("qwen3_coder"))
        self.pool = self.enterContext(ThreadPoolExecutor(max_workers=8))
        self.server = self.enterContext(self.model.serving([f"--kv-blocks={context // 16}", *flags], env, gateways=3))
        self.url = f"{self.server.url}/v1/completions"

    def ask(self, prompt, session=None):
        client.ask(self.url, {"prompt": prompt, "max_tokens": 2}, {"x-session-id": session} if session else {})

    def waits_s(self):
        listed = self.server.query("requests list --limit 500")["requests"]
        return [(request["admission_wait_us"] or 0) / 1e6 for request in listed]

    def assert_nobody_waits(self, *flags):
        self.serve(32_768, *flags)
        for turn in range(3):
            self.ask(tokens(1, 17_700 + 50 * turn), "first")
            self.ask(tokens(2, 13_000 + 50 * turn), "second")
        for number in range(56):
            chat = self.pool.submit(self.ask, tokens(3, 100 + 20 * number), "chat") if number >= 28 else None
            self.ask(tokens(10 + number % 14, 3200) + tokens(100 + number, 20 + number))
            if chat:
                chat.result()
        waits_s = self.waits_s()
        self.assertEqual(len(waits_s), 90)
        self.assertLess(max(waits_s), 1)

    def test_nobody_waits_beside_an_idle_mock_node(self):
        self.assert_nobody_waits("--checksum-engine=0")

    def test_nobody_waits_beside_an_idle_engine(self):
        self.assert_nobody_waits()

    def start_nginx(self):
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = " ".join(f"{kind}_temp_path {self.folder};" for kind in kinds)
        server = f"listen {NGINX_URL.removeprefix('http://')}; location / {{ proxy_pass {self.server.url}; }}"
        config = self.folder / "nginx.conf"
        config.write_text(
            f"daemon off; master_process off; user root root; pid {self.folder}/pid; events {{}}\n"
            f"http {{ access_log {self.folder}/access.log; {paths} server {{ {server} }} }}\n"
        )
        nginx = self.enterContext(subprocess.Popen([os.environ["MILLRACE_NGINX"], "-e", "stderr", "-c", config]))
        self.addCleanup(nginx.terminate)
        self.server.wait("nginx", (self.folder / "pid").exists)

    @contextlib.contextmanager
    def older_session(self, prompt_tokens):
        body = {"prompt": tokens(1, prompt_tokens), "max_tokens": 18_000, "ignore_eos": True}
        stop = threading.Event()
        with contextlib.closing(client.events(self.url, body, {"x-session-id": "older"})) as events:
            next(events)
            reading = self.pool.submit(lambda: any(stop.is_set() for _ in events))
            try:
                yield
            finally:
                stop.set()
                self.assertTrue(reading.result(), "the older session has ended early")

    def sdk_request(self, session):
        messages = [{"role": "user", "content": bytes(tokens(session, 30_000)).decode()}]
        headers = {"x-session-id": session}
        return {"model": scripted.NAME, "messages": messages, "max_tokens": 4, "extra_headers": headers}

    def openai_turn(self):
        with openai.OpenAI(base_url=f"{NGINX_URL}/v1", api_key="dummy") as sdk:
            chunks = list(sdk.chat.completions.create(stream=True, **self.sdk_request("openai")))
            return chunks[-1].choices[0].finish_reason

    def anthropic_turn(self):
        sdk = anthropic.Anthropic(base_url=NGINX_URL, api_key="dummy")
        with sdk, sdk.messages.stream(**self.sdk_request("anthropic")) as stream:
            return stream.get_final_message().stop_reason

    def test_clients_behind_nginx_outlast_an_overfull_cluster(self):
        timing = {"MILLRACE_CHECKSUM_TIMING": "llama-8b,prompt-scale=0.02"}
        self.serve(262_144, "--checksum-engine=0", env=timing)
        self.start_nginx()
        relay = self.enterContext(Relay(self.model, NGINX_URL, lambda _: ""))
        workspace = self.enterContext(contextlib.closing(Workspace(CLAUDE_CODE, relay.url)))
        with self.older_session(240_000):
            sdks = [self.pool.submit(self.openai_turn), self.pool.submit(self.anthropic_turn)]
            agent = self.pool.submit(workspace.run, "Say hello.")
            self.server.wait("three waits", lambda: sum(wait_s > 0 for wait_s in self.waits_s()) == 3)
            time.sleep(WAIT_S)
        self.assertEqual([sdk.result() for sdk in sdks], ["length", "max_tokens"])
        self.assertEqual(agent.result().returncode, 0, agent.result().stderr[-2000:])
        self.assertEqual(sum(wait_s > WAIT_S for wait_s in self.waits_s()), 3)
        self.assertNotRegex((self.folder / "access.log").read_text(), r'" (429|5\d\d) ')
