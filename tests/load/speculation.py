"""Decode speed with speculative decoding, relative to a node without it.

Starts two aggregated clusters and sends each request to both in turn.
The time counts from a stream's first token to its last.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

PYTHON = """def summarize(orders, limit):
    totals = {}
    for order in orders:
        if order.status == "cancelled":
            continue
        totals[order.customer] = totals.get(order.customer, 0) + order.amount
    ranked = sorted(totals.items(), key=lambda item: item[1], reverse=True)
    for customer, amount in ranked[:limit]:
        print(f"{customer}: {amount:.2f}")
    return ranked
"""
CONFIG = """{
  "service": "billing",
  "replicas": 2,
  "port": 8443,
  "database": {"host": "db.internal", "name": "invoices", "pool_size": 10},
  "retry": {"attempts": 5, "backoff_seconds": 1.5},
  "log_level": "warning",
  "features": ["refunds", "tax_report", "email_receipts"]
}
"""
PROSE = (
    "The mill stands where the river narrows below the bridge. A channel takes water from above the weir and leads it "
    "to the wheel, which turns two pairs of stones. In dry summers the miller worked only at night, when the pond had "
    "filled again. The building was restored in 1987 and now grinds flour on the first Sunday of each month."
)
EDITS = [
    f"Rename `totals` to `sums`. Reply with the whole function and nothing else.\n\n```python\n{PYTHON}```",
    f"Set replicas to 4 and log_level to debug. Reply with the whole file and nothing else.\n\n```json\n{CONFIG}```",
    f"Repeat this text exactly, but change 1987 to 1992 and Sunday to Saturday.\n\n{PROSE}",
    f"Add type annotations to this function. Reply with the whole function and nothing else.\n\n```python\n{PYTHON}```",
]
CHATS = [
    "Tell me a story about a lighthouse keeper.",
    "Why is the sky blue?",
    "What should I cook for six guests in winter?",
    "Explain inflation to a teenager.",
]


@dataclass(frozen=True)
class Case:
    """Each group of prompts is sent at once."""

    groups: list[list[str]]
    tokens: int
    temperature: float


CASES = {
    "edit": Case([[prompt] for prompt in EDITS], 128, 0.0),
    "chat": Case([[prompt] for prompt in CHATS], 48, 0.7),
    "concurrent": Case([[f"{number}. {CHATS[number % len(CHATS)]}" for number in range(32)]], 32, 0.7),
}


@contextlib.contextmanager
def cluster(binaries: Path, model: str, flags: list[str]) -> Iterator[str]:
    shape = ["--coordinators", "1", "--prefill", "0", "--decode", "1", "--http", "127.0.0.1:0", "--model-name", "model"]
    command = [str(binaries / "millctl"), "local", "up", "--model", model, *shape, *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            ready = process.stdout.readline() if process.stdout else ""
            if not ready.startswith("ready "):
                sys.exit("the cluster did not start")
            yield ready.split()[1]
        finally:
            process.terminate()


def stream(url: str, prompt: str, case: Case) -> list[tuple[float, int]]:
    """When each token came, and its id."""
    body = {
        "model": "model",
        "messages": [{"role": "user", "content": prompt}],
        "stream": True,
        "return_token_ids": True,
    }
    body |= {"max_tokens": case.tokens, "temperature": case.temperature, "seed": 1}
    with urllib.request.urlopen(f"{url}/v1/chat/completions", json.dumps(body).encode()) as response:
        events = ((time.monotonic(), json.loads(line[5:])) for line in response if b'"token_ids"' in line)
        return [(at, token) for at, event in events for token in event["choices"][0]["token_ids"]]


def measure(url: str, prompts: list[str], case: Case) -> tuple[float, list[list[int]]]:
    """Tokens per second once every stream has begun, and the answers."""
    with ThreadPoolExecutor(len(prompts)) as pool:
        streams = list(pool.map(lambda prompt: stream(url, prompt, case), prompts))
    start, end = max(tokens[0][0] for tokens in streams), max(tokens[-1][0] for tokens in streams)
    rate = sum(at > start for tokens in streams for at, _ in tokens) / (end - start)
    return rate, [[token for _, token in tokens] for tokens in streams]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--draft-model")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    drafts = ["--draft-model", args.draft_model] if args.draft_model else []
    with cluster(args.bin, args.model, ["--speculative-tokens", "0"]) as plain, cluster(
        args.bin, args.model, drafts
    ) as fast:
        for url in (plain, fast):
            stream(url, CHATS[0], Case([], 4, 0.0))
        for name in args.cases:
            case, ratios = CASES[name], []
            for number, prompts in enumerate(case.groups * args.rounds):
                results = {url: measure(url, prompts, case) for url in ((plain, fast) if number % 2 else (fast, plain))}
                (before, expected), (after, answers) = results[plain], results[fast]
                ratios.append(after / before)
                print(
                    f"{name}: {before:.1f} -> {after:.1f} tokens/s, same tokens: {answers == expected}",
                    flush=True,
                )
            print(
                f"{name}: median ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})",
                flush=True,
            )


if __name__ == "__main__":
    main()
