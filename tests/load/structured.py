"""Decode speed under a JSON schema, relative to plain sampling, on a running cluster: structured.py URL

Rounds alternate between the two. Each sends 8 concurrent streams and counts their tokens after every stream has begun.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from rounds import spread
from speed import joint_rate

CONCURRENCY, TOKENS, ROUNDS = 8, 200, 7
FIELDS = {"name": {"type": "string"}, "age": {"type": "integer"}, "mill": {"type": "string"}}
PERSON = {"type": "object", "properties": FIELDS, "required": list(FIELDS), "additionalProperties": False}
# Long enough that no answer ends early.
SCHEMA = {"type": "array", "items": PERSON, "minItems": 50}


def token_times(url: str, body: dict[str, Any]) -> list[float]:
    times = client.stream(f"{url}/v1/chat/completions", body).times
    if len(times) != TOKENS:
        sys.exit(f"a stream had {len(times)} tokens instead of {TOKENS}")
    return times


def tokens_per_second(url: str, model: str, more: dict[str, Any]) -> float:
    messages = [{"role": "user", "content": "List fifty millers as JSON."}]
    body = {"model": model, "messages": messages, "max_tokens": TOKENS}
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        streams = list(pool.map(lambda seed: token_times(url, {**body, **more, "seed": seed}), range(CONCURRENCY)))
    return joint_rate(streams)


def main(url: str) -> None:
    model = client.ask(f"{url}/v1/models")["data"][0]["id"]
    ratios = []
    for number in range(ROUNDS + 1):
        plain = tokens_per_second(url, model, {"ignore_eos": True})
        structured = tokens_per_second(url, model, {"structured_outputs": {"json": SCHEMA}})
        # The first round builds the token trie.
        if number > 0:
            ratios.append(structured / plain)
            print(f"plain {plain:.0f} tokens/s, JSON schema {structured:.0f}")
    print(f"median ratio {spread(ratios)}")


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1].rstrip("/"))
