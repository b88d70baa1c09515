"""Takes pictures of a real cluster's live page, after enough load to fill its charts, and of one waterfall.

Run it with the Python of `install-tools`. MILLRACE_BIN and MILLRACE_MODEL name the programs and the model.
"""

from __future__ import annotations

import argparse
import math
import random
import re
import shutil
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from harness import ADMIN_KEY, WAIT_MAX_S, ObservedCluster
from playwright.sync_api import Page, expect, sync_playwright

NODES = ["prefill-1", "prefill-2", "decode-1", "decode-2"]
TOPICS = ["water mills", "canals", "bridges", "wind turbines", "dams", "lighthouses"]
QUESTION = "What is a load balancer? Answer in one sentence."
# The period of the load's rise and fall.
WAVE_S = 400


def send_load(cluster: ObservedCluster, pool: ThreadPoolExecutor, rate: float, end: float) -> list[Future[Any]]:
    """Chats that share six system prompts, with Poisson arrivals until `end`."""
    rng = random.Random(1)
    sent: list[Future[Any]] = []
    while (now := time.monotonic()) < end:
        system = f"You answer questions about {rng.choice(TOPICS)}, in one short sentence and in plain words. "
        text = f"{system * rng.randint(4, 9)}What is part {rng.randrange(1000)}?"
        sent.append(pool.submit(cluster.chat, text, max_tokens=rng.randint(8, 32)))
        time.sleep(rng.expovariate(rate * (1 + 0.4 * math.sin(2 * math.pi * now / WAVE_S))))
    return sent


def chat_and_shoot(page: Page, url: str, out: Path) -> None:
    expect.set_options(timeout=WAIT_MAX_S * 1000)
    page.goto(f"{url}/ui")
    page.get_by_label("Admin key").fill(ADMIN_KEY)
    page.get_by_role("button", name="Use in this tab").click()
    expect(page.locator(".node[data-state=up]")).to_have_count(len(NODES))
    # Greedy decoding makes the answer repeatable. A model this small is often wrong, so read it in the picture.
    page.route(
        "**/v1/chat/completions",
        lambda route: route.continue_(post_data={**route.request.post_data_json, "temperature": 0}),
    )
    page.get_by_label("Message").fill(QUESTION)
    page.get_by_role("button", name="Send").click()
    page.locator(".went").click(timeout=WAIT_MAX_S * 1000)
    expect(page.locator("#waterfall .bar[data-phase=decode]")).to_be_visible()
    expect(page.locator("#decode")).to_contain_text(re.compile(r"[1-9] running"))
    page.screenshot(path=out, full_page=True)

    # A long prompt shows the KV transfer beside its prefill.
    page.get_by_role("button", name="New chat").click()
    page.get_by_label("Message").fill(f"{'The river turns the wheel, and the wheel turns the stones. ' * 40}{QUESTION}")
    page.get_by_role("button", name="Send").click()
    page.locator(".went").click(timeout=WAIT_MAX_S * 1000)
    expect(page.locator("#waterfall .miss")).to_contain_text(re.compile(r"\d{3} tokens were new"))
    expect(page.locator("#waterfall .bar[data-phase=decode]")).to_be_visible()
    page.locator("#detail").screenshot(path=out.with_name("waterfall.png"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="the picture, such as docs/images/ui.png")
    parser.add_argument("--minutes", type=float, default=15, help="load before the picture (default: 15)")
    parser.add_argument("--rate", type=float, default=1, help="mean requests a second (default: 1)")
    args = parser.parse_args()
    with ObservedCluster() as cluster:
        cluster.start(lambda _: {}, ["--kv-disk={dir}", "--kv-disk-size=1GiB"], NODES)
        with ThreadPoolExecutor(64) as pool, sync_playwright() as playwright:
            # The load goes on while the browser chats.
            load = pool.submit(send_load, cluster, pool, args.rate, time.monotonic() + 60 * (args.minutes + 1))
            time.sleep(60 * args.minutes)
            browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
            chat_and_shoot(browser.new_page(viewport={"width": 1400, "height": 900}), cluster.url, args.out)
            for request in load.result():
                request.result()


if __name__ == "__main__":
    main()
