"""The live page's files in Chromium, with the state of a large Kubernetes cluster.

With SCREENSHOTS=DIR, it saves pictures.
"""

import base64
import json
import math
import os
import re
import shutil
import time
import unittest
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

FILES = Path(__file__).parent / "../../coordinator/src/ui"
SCREENSHOTS = os.environ.get("SCREENSHOTS")
BATCH = {"id": "msgbatch_" + "0f" * 16, "tenant": "team-1", "endpoint": "/v1/messages", "status": "in_progress"}
BATCH.update(created_at=1_800_000_000, total=1000, completed=400, failed=20)
MODEL = "meta-llama/Llama-3.3-70B-Instruct"


def pod(kind, number):
    return f"production-millrace-llama-70b-{kind}-7d9f8b6c5d-x{number:02}kp"


def node(kind, number, state="up"):
    return {
        "name": pod(kind, number),
        "kind": kind,
        "state": state,
        "usable": state == "up",
        "serves": MODEL,
        "blocks": {"total": 1000, "in_use": 20 * number, "pinned": 30, "evictable": 200},
        "running": number,
        "waiting": 1,
        "queued_tokens": 512,
        "tiers": {"disk": {"up": True, "bytes": 1 << 36, "bytes_max": 1 << 38}},
        "ranks": {"tensor_parallel_size": 4, "pipeline_parallel_size": 1, "expert_parallel": False, "hosts": 1},
    }


def request(now, number):
    return {
        "id": f"chatcmpl-{number:032x}",
        "trace_id": f"{number:032x}",
        "gateway": "millrace-coordinator-0",
        "at_ms": now - 900 * (30 - number),
        "tenant": ["search", "coding-agents"][number % 2],
        "model": MODEL,
        "adapter": "sql" if number == 29 else None,
        "outcome": "rate_limit_exceeded" if number == 27 else "ok",
        "prefill": pod("prefill", number % 16),
        "decode": pod("decode", number),
        "choices": 1,
        "prompt_tokens": 104_857,
        "cached_tokens": 104_448,
        "output_tokens": 1024,
        "transfers": [],
        "retries": 0,
        "ttft_us": 420_000,
        "total_us": 12_340_000,
    }


def details(summary):
    times = [("queue", 0, 100_000), ("prefill", 100_000, 320_000), ("decode", 420_000, 9_000_000)]
    times.insert(2, ("kv.transfer", 150_000, 282_000))
    on = {"choice": 0, "attempt": 1}
    phases = [
        {"name": name, "node": summary["decode"], "start_us": at, "duration_us": us, **on} for name, at, us in times
    ]
    routing = {"reason": "cheapest", "cost": {"total_us": 9, "harm_us": 9_930_000, "tail_us": 12_000}}
    attempts = [{**summary, **on, "cached": [], "routing": routing, "transfer": {"bytes": 2**30, "exposed_us": 12_000}}]
    return {**summary, "phases": phases, "attempts": attempts, "cache_miss": {"explanation": "731 tokens were new."}}


def cache_report(period_ms):
    totals = {"model": MODEL, "prompt_tokens": 1000, "hit_rate": 0.8, "saved_prefill_us": 9e9}
    tiers = {"memory": {"cached_tokens": 800, "saved_prefill_us": 9e9}, "disk": {"cached_tokens": 0}}
    curve = [{"factor": 2**power, "bytes": 2 ** (40 + power), "hit_rate": 0.8 + power / 25} for power in range(-4, 5)]
    model = {**totals, "tiers": tiers, "missed_tokens": {"new": 40, "evicted": 160, "changed": 0}, "curve": curve}
    model |= {"warnings": [], "advice": [{"text": "Give each node a disk tier of 4.0 TiB.", "gain": 0.08}]}
    whole = {"period_ms": period_ms, "missing": [], "restarted": []}
    return {**whole, "models": [model], "tenants": [{**totals, "tenant": "acme"}]}


def bucket(now, age):
    load = 1.5 + math.sin(age / 9)
    return {
        "at_ms": now - now % 10_000 - 10_000 * age,
        "requests": round(200 * load),
        "errors": 40 * (age == 12),
        "prompt_tokens": 1000,
        "cached_tokens": 700 + 100 * load,
        "output_tokens": 90_000 * load,
        "kv_bytes": 3e10 * load,
        "ttft_us": {round(200_000 * load): 9, round(500_000 * load): 1},
        "itl_us": {12_000: 9, 31_000: 1},
        "waiting_us": {},
        "unanswered_us": {},
    }


def sessions(is_overloaded):
    limits = {"model": MODEL, "limit_tokens": 4_300_800, "capacity_tokens": 6_144_000}
    if is_overloaded:
        return {**limits, "active": 41, "working_set_tokens": 4_180_224, "waiting": 3, "refused": 12}
    return {**limits, "active": 20, "working_set_tokens": 2_150_400, "waiting": 0, "refused": 0}


def overloaded(now):
    """One request had its first token at once. Twelve have none after 21 s, and fifty were just refused."""
    waits = {"waiting": 13, "waiting_us": {21_000_000: 12, 5_000: 1}, "unanswered_us": {1_000: 50}}
    return {**bucket(now, 0), "ttft_us": {962_000: 1}, "arrivals": 600, "requests": 1, "running": 1, **waits}


def usage():
    """Seven tenants over the last ten of thirty days. Tenant N uses N hours a day."""
    days = [f"2027-01-{day}" for day in range(21, 31)]
    rows = [
        {"day": day, "tenant": f"team-{number}", "engine_us": number * 3600e6, "requests": 100 * (8 - number)}
        for day in days
        for number in range(1, 8)
    ]
    return {"since": "2027-01-01", "until": days[-1], "rows": rows}


class Page(unittest.TestCase):
    is_overloaded = False

    def open(self, width, height):
        playwright = self.enterContext(sync_playwright())
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        self.addCleanup(browser.close)
        expect.set_options(timeout=60_000)
        page, errors = browser.new_page(viewport={"width": width, "height": height}), []
        page.on("pageerror", lambda error: errors.append(error))
        self.addCleanup(lambda: self.assertEqual(errors, []))
        page.route("**/*", self.answer)
        page.goto("http://localhost/ui")
        expect(page.locator(".node")).to_have_count(50)
        return page

    def answer(self, route):
        self.assertTrue(route.request.url.startswith("http://localhost/"), route.request.url)
        path, now = route.request.url.removeprefix("http://localhost/"), int(time.time() * 1000)
        if path == "ui/state":
            nodes = [node("prefill", number) for number in range(16)] + [node("decode", number) for number in range(33)]
            nodes += [node("decode", 33, "dead"), *(node("decode", number, "left") for number in range(40, 60))]
            nodes[15] |= {"role": "decode", "role_changed_ms": 41_000}
            roles = enumerate(["leader", "follower", "follower"])
            members = [
                {"name": f"millrace-coordinator-{number}", "role": role, "reachable": True} for number, role in roles
            ]
            cluster = {
                "cluster": "production",
                "quorum": True,
                "models": [{"name": MODEL, "takes_images": True}],
                "adapters": [{"name": "sql", "model": MODEL, "tenant": None}],
                "members": members,
                "nodes": nodes,
                "sessions": [sessions(self.is_overloaded), {"model": "without nodes", "limit_tokens": None}],
            }
            route.fulfill(json={**cluster, "now_ms": now, "requests": [request(now, number) for number in range(30)]})
        elif path == "ui/history":
            history = [overloaded(now)] if self.is_overloaded else [bucket(now, age) for age in range(90)]
            route.fulfill(json={"now_ms": now, "history": history})
        elif path.partition("?")[0] == "ui/cache":
            route.fulfill(json=cache_report(1000 * int(path.partition("period_s=")[2] or 3 * 86_400)))
        elif path == "ui/batches":
            route.fulfill(json={"batches": [BATCH]})
        elif path == "ui/usage":
            route.fulfill(json=usage())
        elif path.startswith("ui/requests/"):
            route.fulfill(json={"requests": [details(request(now, 29))]})
        elif path == "v1/chat/completions":
            chunk = {"choices": [{"delta": {"content": "Yes"}, "finish_reason": "stop"}]}
            route.fulfill(body=f"data: {json.dumps(chunk)}\n\n", headers={"x-request-id": "a"})
        elif path == "ui/markdown":
            route.fulfill(json=[{"text": route.request.post_data}])
        else:
            route.fulfill(path=FILES / (path.removeprefix("ui/") if "/" in path else "page.html"))

    def check_layout(self, page, name):
        page.locator("#requests tr").first.click()
        expect(page.locator("#waterfall")).to_contain_text("delay to other requests 9.93 s")
        expect(page.locator("#waterfall .miss")).to_have_text("731 tokens were new.")
        expect(page.locator("#cache")).to_contain_text("76.0 % at half the size, 84.0 % at twice")
        causes = ["evicted The cache was full16.0 %", "new No earlier prompt had them4.0 %"]
        expect(page.locator("[data-table=causes] tbody tr")).to_have_text(causes)
        expect(page.locator("#cache .x")).to_contain_text("1.0 TiB now")
        expect(page.locator("#figures .x").first).to_contain_text("−1 min" if self.is_overloaded else "−15 min")
        if SCREENSHOTS:
            page.screenshot(path=f"{SCREENSHOTS}/{name}.png", full_page=True)
        too_wide = "(all) => all.filter((one) => one.scrollWidth > one.clientWidth).map((one) => one.className)"
        self.assertEqual(page.locator("html, .card, .scroll, .node").evaluate_all(too_wide), [])
        # Each poll replaces these elements, so one call finds and measures them.
        box = "(selector) => document.querySelector(selector).getBoundingClientRect().toJSON()"
        self.assertLess(page.evaluate(box, ".node.down .state")["height"], 20)
        self.assertGreater(page.evaluate(box, "#waterfall .axis")["width"], 250)

    def test_fifty_pods_fit_and_problems_come_first(self):
        page = self.open(1440, 900)
        expect(page.locator("#notice p")).to_have_text(
            ["1 node down: decode-x33kp (dead).", "1 request failed in the last minute: rate_limit_exceeded (1)."]
        )
        expect(page.locator("#decode .node").first).to_have_attribute("data-state", "dead")
        expect(page.locator(".node .ranks").first).to_have_text("4 ranks: TP 4")
        expect(page.locator("#decode .node .role")).to_have_text(["prefill node, in this role for 41 s"])
        expect(page.locator("#working-sets > div")).to_have_text(
            [f"{MODEL}20 sessionsWorking set 2.15M tokens, 50 % of the limit of 4.3M. The caches hold 6.14M."]
        )
        self.check_layout(page, "desktop")
        page.get_by_label("Filter").fill("coding")
        expect(page.locator("#requests tr:visible")).to_have_count(15)
        page.get_by_label("Failed, retried or late").check()
        expect(page.locator("#requests tr:visible")).to_have_count(1)

    def test_overload_shows_while_requests_wait_and_no_longer(self):
        self.is_overloaded = True
        page = self.open(390, 844)
        ttft = page.locator("#figures .card", has_text="Time to first token").locator("strong")
        expect(page.locator("#load")).to_have_text("1 running · 13 waiting, up to 21.0 s")
        expect(ttft).to_have_text("≥ 21.0 s")
        expect(page.locator("#figures strong").first).to_have_text(re.compile(r"^1\d(\.\d)?/s$"))
        expect(page.locator("#notice")).to_contain_text("12 requests have waited over 10 s for a first token.")
        expect(page.locator("#notice")).to_contain_text(
            f"3 new sessions waiting for {MODEL}, whose working set is at 97 %"
        )
        expect(page.locator("#sessions .warn")).to_have_text("41 sessions, 3 waiting, 12 refused")
        expect(page.locator("#sessions .full")).to_be_visible()
        self.check_layout(page, "overload")
        self.is_overloaded = False
        expect(page.locator("#load")).to_have_text("0 running · 0 waiting")
        expect(ttft).to_have_text(re.compile(r"^\d+ ms$"))
        expect(page.locator("#notice")).not_to_contain_text("wait")

    def test_usage_has_a_bar_for_each_day_and_names_the_largest_tenants(self):
        page = self.open(1440, 900)
        legend = page.locator("#usage .legend > span")
        expect(legend).to_have_text(["team-7 70 h", "team-6 60 h", "team-5 50 h", "team-4 40 h", "(others) 60 h"])
        expect(page.locator("#usage .days > div")).to_have_count(30)
        expect(page.locator("#usage .days > div > div")).to_have_count(10 * 5)
        page.get_by_label("Quantity").select_option(label="Requests")
        expect(legend.first).to_have_text("team-1 7K")

    def test_a_batch_shows_its_progress(self):
        expect(self.open(1440, 900).locator("[data-batch]")).to_contain_text("420 of 1000 done, 20 failed · team-1")

    def test_an_adapter_is_named_and_can_be_asked(self):
        page, name = self.open(1440, 900), f"sql (adapter of {MODEL})"
        expect(page.locator("#requests .model").nth(1)).to_have_text(MODEL)
        page.get_by_label("Filter").fill("sql")
        expect(page.locator("#requests .model:visible")).to_have_text([name])
        page.locator("#requests tr:visible").click()
        expect(page.locator("#waterfall")).to_contain_text(name)
        page.get_by_label("Model", exact=True).select_option(label=name)
        page.get_by_label("Message").fill("Hi")
        with page.expect_request("**/v1/chat/completions") as request:
            page.get_by_role("button", name="Send").click()
        self.assertEqual(request.value.post_data_json["model"], "sql")

    def test_the_hit_rate_its_causes_and_the_advice_need_no_scrolling(self):
        page = self.open(1280, 720)
        for width, height in [(1280, 720), (390, 844)]:
            page.set_viewport_size({"width": width, "height": height})
            expect(page.locator("#latest")).to_be_visible()
            expect(page.locator(".hit-rate")).to_contain_text("80.0 % of the prompt tokens")
            expect(page.locator(".advice li")).to_have_text(["+8.0 points. Give each node a disk tier of 4.0 TiB."])
            for part in (".hit-rate", "[data-table=causes]", ".advice"):
                expect(page.locator(part)).to_be_in_viewport(ratio=1)
        expect(page.locator(".hit-rate")).to_contain_text("in the last 3 days, which saved 3 hours of prefill")
        page.get_by_label("Period").select_option(label="Last 15 minutes")
        expect(page.locator(".hit-rate")).to_contain_text("in the last 15 minutes")
        expect(page.locator("#figures .card", has_text="hit rate")).to_contain_text("% in the last minute")

    def test_the_page_opens_on_the_chat_and_labels_every_gap(self):
        page = self.open(1280, 720)
        for width, height in [(1280, 720), (390, 844)]:
            page.set_viewport_size({"width": width, "height": height})
            expect(page.get_by_label("Message")).to_be_in_viewport(ratio=1)
        page.get_by_role("link", name="Details").click()
        for waterfall in ("#latest", "#waterfall"):
            expect(page.locator(f"{waterfall} .phase").last).to_have_text("finish the response 2.92 s")

    def test_the_page_opens_on_the_waterfall_of_a_kv_transfer(self) -> None:
        page = self.open(1280, 720)
        for width, height in [(1280, 720), (390, 844)]:
            page.set_viewport_size({"width": width, "height": height})
            page.evaluate("scrollTo(0, 0)")
            expect(page.locator("#latest .bar[data-phase='kv.transfer']")).to_be_in_viewport(ratio=1)
            expect(page.locator("#latest")).to_contain_text("of KV moved")
            page.get_by_role("link", name="Details").click()
            expect(page.locator("#waterfall .miss")).to_be_in_viewport()

    def test_a_phone_needs_no_sideways_scrolling(self):
        self.check_layout(self.open(390, 844), "phone")

    def test_the_chat_sends_an_attached_image_with_every_later_turn(self) -> None:
        page, picture = self.open(390, 844), FILES / "../../../tests/data/smolvlm/shapes.png"
        page.locator("#files").set_input_files([picture.resolve()] * 2)
        expect(page.locator("#attached img")).to_have_count(2)
        page.locator("#attached button").first.click()
        url = f"data:image/png;base64,{base64.b64encode(picture.read_bytes()).decode()}"
        first = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": "What is this?"}]
        for text, sent in [("What is this?", [first]), ("Why?", [first, "Why?"])]:
            page.get_by_label("Message").fill(text)
            with page.expect_request("**/v1/chat/completions") as request:
                page.get_by_role("button", name="Send").click()
            self.assertEqual([message["content"] for message in request.value.post_data_json["messages"][::2]], sent)
        expect(page.locator(".message.user img")).to_have_js_property("naturalWidth", 256)
        self.check_layout(page, "image")
