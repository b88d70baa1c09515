"""The live page and millload's reports in Chromium, on real processes with a mock engine.

With SCREENSHOTS=DIR, it saves pictures.
"""

import json
import os
import re
import shutil
import subprocess
import unittest

from harness import ADMIN_KEY, Cluster, client
from playwright.sync_api import expect, sync_playwright

# isort: split
import pressure

SCREENSHOTS = os.environ.get("SCREENSHOTS")
MOCK = "--checksum-engine=0 --speculative-tokens=0 --kv-blocks=4096"
CHAT = "**/v1/chat/completions"
ANSWER = """# Plan
Use **bold**, _slanted_, ~~old~~ and ``a ` <b>``; 2 \\* 3 \\* 4 stays.

1. First
   - nested [docs](https://example.com/a)
2. Second

| a | b |
|---|---|
| 1 | 2 |

<img src=x onerror=alert(1)> [bad](javascript:alert(1)) ![pixel](https://example.com/p.png)

```html
<script>alert(1)</script> **raw**"""
TOO_WIDE = "(all) => all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.outerHTML.slice(0, 80))"


class Desktop(unittest.TestCase):
    width = 1440

    def setUp(self):
        self.cluster = self.enterContext(Cluster())
        model = pressure.wide_model(self.cluster.folder / "model")
        served = f"--model={model} --served-model-name=model"
        (self.cluster.folder / "admin-key").write_text(ADMIN_KEY)
        self.cluster.start_coordinators(3, f"{served} --admin-key-file={self.cluster.folder}/admin-key")
        for name in ("decode-1", "decode-2"):
            self.cluster.start_node(name, f"{served} {MOCK}", {"MILLRACE_CHECKSUM_TIMING": "llama-8b,device=h100"})
        self.cluster.start_proxy()
        self.cluster.wait_until_ready()

        playwright = self.enterContext(sync_playwright())
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        self.addCleanup(browser.close)
        expect.set_options(timeout=30_000)
        self.page, errors = browser.new_page(viewport={"width": self.width, "height": 850}), []
        self.page.on("pageerror", lambda error: errors.append(error))
        self.addCleanup(lambda: self.assertEqual(errors, []))
        self.page.goto(f"{self.cluster.url}/ui")

    def use_keys(self, admin="", api=""):
        self.page.locator("#keys").evaluate("(form) => { form.hidden = false; }")
        self.page.get_by_label("Admin key").fill(admin)
        self.page.get_by_label("API key").fill(api)
        with self.page.expect_navigation():
            self.page.get_by_role("button", name="Use in this tab").click()

    def open_chat(self, **fields):
        """Gives the bodies that the chat sends. `fields` are added to them on their way."""
        sent = []

        def forward(route):
            sent.append(route.request.post_data_json)
            route.continue_(post_data={**sent[-1], "ignore_eos": True, **fields})

        self.use_keys(ADMIN_KEY)
        expect(self.page.get_by_label("Model")).to_have_value("model")
        self.page.route(CHAT, forward)
        return sent

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    def send(self, text):
        self.page.get_by_label("Message").fill(text)
        self.button("Send").click()

    def check_layout(self, name, selector="html, .card, .scroll"):
        if SCREENSHOTS:
            self.page.screenshot(path=f"{SCREENSHOTS}/{name}-{self.width}.png", full_page=True)
        self.assertEqual(self.page.locator(selector).evaluate_all(TOO_WIDE), [])

    def test_each_key_gets_its_own_message_and_a_stopped_server_is_not_shown_as_up(self):
        notice = self.page.locator("#notice")
        key = self.cluster.query("tenants create acme")["key"]
        for keys, message in [
            ({}, "No key was given"),
            ({"admin": "wrong"}, "The admin key was refused"),
            ({"api": "wrong"}, "The API key was refused"),
            ({"admin": key}, "only the requests of acme"),
        ]:
            self.use_keys(**keys)
            expect(notice).to_contain_text(message)

        self.open_chat()
        self.send("Keep me")
        expect(self.page.locator("#chat-problem")).to_have_text("The chat needs an API key, and none was given.")
        expect(self.page.get_by_label("Message")).to_have_value("Keep me")
        expect(self.page.locator(".message")).to_have_count(0)

        expect(self.page.locator(".node[data-state=up]")).to_have_count(2)
        self.cluster.stop("proxy")
        expect(notice).to_contain_text("The data below is from")
        expect(self.page.locator(".node[data-state=unknown]")).to_have_count(2)

    def test_the_chat_sends_what_it_shows(self):
        sent, page = self.open_chat(), self.page
        page.get_by_label("Message").fill("One\ntwo")
        self.button("Send").dblclick()
        page.wait_for_function("() => document.getElementById('messages').scrollTop > 100")
        page.locator("#messages").evaluate("(box) => { box.scrollTop = 0; }")
        height = page.locator("#messages").evaluate("(box) => box.scrollHeight")
        page.wait_for_function("(old) => document.getElementById('messages').scrollHeight > old + 50", arg=height)
        expect(page.locator("#messages")).to_have_js_property("scrollTop", 0)
        self.assertGreater(page.locator("#messages").bounding_box()["height"], 400)
        self.button("Stop").click()
        expect(page.locator(".ending")).to_have_text("Stopped.")
        expect(page.locator(".went")).to_contain_text("TTFT")
        self.assertEqual(
            sent, [{"model": "model", "messages": [{"role": "user", "content": "One\ntwo"}], "stream": True}]
        )

        sent = self.open_chat(max_tokens=5)
        expect(page.locator(".ending")).to_have_text("Stopped.")
        files = {"a.txt": "\ufeffcafé\r\n".encode("utf-16-le"), "b.txt": "café".encode("latin-1")}
        page.locator("#files").set_input_files(
            [{"name": n, "mimeType": "text/plain", "buffer": b} for n, b in files.items()]
        )
        expect(page.locator("#chat-problem")).to_contain_text("b.txt is not attached: it is neither UTF-8 text")
        self.send("Why?")
        expect(page.locator(".ending")).to_have_text(["Stopped.", "Cut off at the limit on tokens."])
        first, answer, second = sent[0]["messages"]
        self.assertEqual((first["content"], second["content"]), ("One\ntwo", "a.txt:\ncafé\n\n\nWhy?"))
        self.assertGreater(len(answer["content"] + answer.get("reasoning_content", "")), 100)
        self.check_layout("chat")

    def test_a_retry_shows_each_attempt_and_a_past_period_outlives_the_gateways(self):
        self.open_chat(max_tokens=600)
        page = self.page
        self.send("Count")
        expect(page.locator(".message.assistant")).not_to_be_empty()
        [request] = self.cluster.query("requests list")["requests"]
        self.cluster.stop(request["decode"])
        expect(page.locator(".went")).to_contain_text(", then ")
        expect(page.locator("#latest")).to_contain_text(f"node_lost ({request['decode']})")
        expect(page.locator("#latest .bar[data-phase=decode]")).to_have_count(2)
        page.locator(".went").click()
        expect(page.locator("#waterfall .attempt").first).to_be_in_viewport()
        page.get_by_label("Filter").fill(request["decode"])
        expect(page.locator("#requests tr:visible")).to_have_count(1)
        page.get_by_label("Filter").fill("")

        url = f"{self.cluster.url}/v1/chat/completions"
        client.ask(url, pressure.chat(1, 10, 1), {"x-request-id": "<b>order</b>/7"})
        expect(page.locator("#latest")).not_to_contain_text("node_lost")
        for number in (1, 2, 3):
            self.cluster.processes[f"coordinator-{number}"].stop()
            self.cluster.stop(f"coordinator-{number}")
        self.cluster.restart_stopped()
        self.cluster.wait_until_ready()

        page.reload()
        expect(page.locator(".node[data-state=up]")).to_have_count(2)
        expect(page.locator("#requests tr")).to_have_count(0)
        self.button("Show").click()
        expect(page.locator("#requests tr")).to_have_count(2)
        expect(page.locator("#figures .card", has_text="first token")).to_contain_text(
            re.compile(r"\d ms.* in the period")
        )
        page.get_by_label("Failed, retried or late").check()
        expect(page.locator("#requests .outcome")).to_have_text(["ok, 1 retry"])
        page.get_by_label("Request id").fill("<b>order</b>/7")
        self.button("Find").click()
        expect(page.locator("#waterfall")).to_contain_text("X-Request-Id <b>order</b>/7")
        self.check_layout("period")

    def test_markdown_is_rendered_and_html_is_not(self):
        self.open_chat()
        choices = [{"delta": {"content": ANSWER[at : at + 3]}} for at in range(0, len(ANSWER), 3)]
        body = "".join(f"data: {json.dumps({'choices': [each]})}\n\n" for each in [*choices, {"finish_reason": "stop"}])
        self.page.route(CHAT, lambda route: route.fulfill(body=body, headers={"x-request-id": "a"}))
        self.send("Hi")

        answer = self.page.locator(".message.assistant")
        for selector, texts in {
            "pre": ["<script>alert(1)</script> **raw**"],
            "h4": ["Plan"],
            "strong, em, del, code": ["bold", "slanted", "old", "a ` <b>"],
            "ol > li > ul > li": ["nested docs"],
            "td": ["1", "2"],
            "a[href^='https://example.com/']": ["docs", "pixel"],
            "a": ["docs", "pixel"],
            "img, script, b": [],
        }.items():
            expect(answer.locator(selector)).to_have_text(texts)
        expect(answer).to_contain_text("2 * 3 * 4 stays")

    def test_the_reports_fit_and_claim_no_slo_without_one(self):
        folder = self.cluster.folder
        for words in [
            "plan -o plan.jsonl random --requests 40 --rate 20 --prompt 500 --output 8",
            f"run plan.jsonl --url {self.cluster.url}",
            "size plan.jsonl --slo ttft=1s --requests-max 100 --modes aggregated",
        ]:
            subprocess.run(
                [self.cluster.binaries / "millload", *words.split()], cwd=folder, capture_output=True, check=False
            )

        for file in ("sizing/size.html", "results/report.html"):
            self.page.goto((folder / file).as_uri())
            self.check_layout(file.partition("/")[0], "html, .card")
        heights = self.page.locator("svg text").evaluate_all(
            "(all) => all.map((one) => one.getBoundingClientRect().height)"
        )
        self.assertGreater(min(heights), 10)
        expect(self.page.locator("body")).not_to_contain_text(re.compile("met (their|the) SLO|within the SLO"))


class Phone(Desktop):
    width = 390
