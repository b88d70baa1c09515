"""Streaming load from millload that must see no failed request and no changed answer."""

from __future__ import annotations

import contextlib
import json
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Iterator

from release import Release
from shell import check, run

# Each generator repeats its own plan. Their lengths differ, so that one streams while the other restarts.
OUTPUT_TOKENS = (12, 20)
REQUESTS = 4
# Answer digests from the undisturbed cluster, by model and plan.
baselines: dict[tuple[str, int], dict[int, int]] = {}


def run_plan(release: Release, model: str, tokens: int) -> list[Any]:
    millload, out = release.binaries / "millload", Path(tempfile.mkdtemp(dir=release.work, prefix="load-"))
    workload = f"random --prompt 40 --output {tokens} --seed {tokens} --requests {REQUESTS} --arrivals closed --users 2"
    run(millload, "plan", "-o", out / "plan.jsonl", *workload.split())
    options = f"--url {release.url} --model {model} --key {release.key} --timeout 120 --allow-lag --quiet"
    run(millload, "run", out / "plan.jsonl", "-o", out, *options.split())
    records = [json.loads(line) for line in (out / "requests.jsonl").read_text().splitlines()]
    failed = [record for record in records if record["outcome"] != "ok"]
    check(len(records) == REQUESTS and not failed, f"requests failed ({out.name}): {failed or records}")
    answers = {record["i"]: record["answer"] for record in records}
    check(answers == baselines.setdefault((model, tokens), answers), f"answers changed ({out.name}): {records}")
    return records


@contextlib.contextmanager
def streaming(release: Release, model: str = "smollm2") -> Iterator[None]:
    """Keeps four streams running through the Service until the block ends."""
    stop = threading.Event()

    def repeat(tokens: int) -> list[Any]:
        records = run_plan(release, model, tokens)
        while not stop.is_set():
            records += run_plan(release, model, tokens)
        return records

    with ThreadPoolExecutor() as pool:
        new = [tokens for tokens in OUTPUT_TOKENS if (model, tokens) not in baselines]
        list(pool.map(lambda tokens: run_plan(release, model, tokens), new))
        generators = [pool.submit(repeat, tokens) for tokens in OUTPUT_TOKENS]
        try:
            yield
        finally:
            stop.set()
        records = [record for generator in generators for record in generator.result()]
    retried = sum(record.get("server", {}).get("attempts", 1) > 1 for record in records)
    pause_s = max(max(each["gap_max_us"] / 1e6, (each["first_ns"] - each["sent_ns"]) / 1e9) for each in records)
    print(f"  {len(records)} requests complete and unchanged, {retried} retried or migrated, pauses <= {pause_s:.1f} s")
