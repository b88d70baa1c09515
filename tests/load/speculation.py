"""Decode speed with speculative decoding, relative to a node without it.

Starts two aggregated clusters and sends each request to both in turn.
The time counts from a stream's first token to its last.
"""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from rounds import argument_parser, spread
from speed import start_node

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


def stream(url: str, prompt: str, case: Case) -> client.Stream:
    body = {"model": "model", "messages": [{"role": "user", "content": prompt}], "seed": 1}
    body |= {"max_tokens": case.tokens, "temperature": case.temperature}
    return client.stream(f"{url}/v1/chat/completions", body)


def measure(url: str, prompts: list[str], case: Case) -> tuple[float, list[list[int]]]:
    """Tokens per second once every stream has begun, and the answers."""
    with ThreadPoolExecutor(len(prompts)) as pool:
        streams = list(pool.map(lambda prompt: stream(url, prompt, case), prompts))
    start, end = max(got.times[0] for got in streams), max(got.times[-1] for got in streams)
    return sum(at > start for got in streams for at in got.times) / (end - start), [got.ids for got in streams]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--draft-model")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    drafts = ["--draft-model", args.draft_model] if args.draft_model else []
    with contextlib.ExitStack() as stack:
        plain = start_node(stack, args.bin, args.model, ["--speculative-tokens", "0"]).url
        fast = start_node(stack, args.bin, args.model, drafts).url
        for name in args.cases:
            case, ratios = CASES[name], []
            for number, prompts in enumerate(case.groups * args.rounds):
                results = {url: measure(url, prompts, case) for url in ((plain, fast) if number % 2 else (fast, plain))}
                (before, expected), (after, answers) = results[plain], results[fast]
                ratios.append(after / before)
                print(f"{name}: {before:.1f} -> {after:.1f} tokens/s, same tokens: {answers == expected}", flush=True)
            print(f"{name}: median ratio {spread(ratios)}", flush=True)


if __name__ == "__main__":
    main()
