"""The time that a drain adds to the longest gap between two tokens of a long stream, on mock nodes at GPU speed.

The nodes sleep for the step times of Llama 8B on an H100. They keep a tiny model's KV, so their links are slowed by as
much as it is smaller. Each round streams once undisturbed and once through a drain, and compares the tokens.
Exits with 1 if the median is above the aim. It needs a quiet machine.
"""

from __future__ import annotations

import argparse
import itertools
import os
import statistics
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from client import GREEDY, Stream, events
from cluster import Cluster
from mock_cluster import at_gpu_speed
from rounds import argument_parser, head, row

# KV of a token of Llama 8B in bf16.
REAL_BYTES = 32 * 2 * 8 * 128 * 2
# Gaps count from this token on, and the drain begins there.
FIRST_TOKEN = 50
SHORT_PROMPT_TOKENS = 500
NODES = "--coordinators 1 --prefill 0 --decode 2 --threads 1 --kv-blocks 16384 --step-tokens 8192 --max-num-seqs 256"


def longest_gap_ms(got: Stream) -> float:
    return 1e3 * max(later - earlier for earlier, later in itertools.pairwise(got.times[FIRST_TOKEN:]))


def stream(url: str, tokens: tuple[int, int], on_token: Callable[[int], None] = lambda _: None) -> Stream:
    """Streams an answer that shares no KV with any other. `tokens` are those of the prompt and of the answer."""
    body = {**GREEDY, "prompt": [3 + at * 7 % 290 for at in range(tokens[0])], "max_tokens": tokens[1]}
    got = Stream()
    for event in events(f"{url}/v1/completions", body | {"millrace_timings": True, "cache_salt": os.urandom(8).hex()}):
        before = len(got.ids)
        got.add(event)
        for count in range(before, len(got.ids)):
            on_token(count + 1)
    if len(got.ids) != tokens[1]:
        sys.exit(f"a stream ended after {len(got.ids)} of {tokens[1]} tokens")
    return got


def measure(cluster: Cluster, args: argparse.Namespace, drains: bool) -> Stream:
    """One long stream that begins on decode-1."""
    cluster.millctl("nodes uncordon decode-1")
    cluster.millctl("nodes cordon decode-2")
    with ThreadPoolExecutor(args.beside + 2) as pool:
        tasks: list[Any] = []

        def on_token(count: int) -> None:
            if count == 1:
                tasks.append(pool.submit(cluster.millctl, "nodes uncordon decode-2"))
                short = (SHORT_PROMPT_TOKENS, args.answer_tokens)
                tasks.extend(pool.submit(stream, cluster.url, short) for _ in range(args.beside))
            if count == FIRST_TOKEN and drains:
                tasks.append(pool.submit(cluster.millctl, "nodes drain decode-1"))

        got = stream(cluster.url, (args.prompt_tokens, args.answer_tokens), on_token)
        for task in tasks:
            task.result()
    return got


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--prompt-tokens", type=int, default=32000)
    parser.add_argument("--answer-tokens", type=int, default=600, help="must outlast the copy")
    parser.add_argument("--gbps", type=float, default=25, help="the link's rate for the real model's KV")
    parser.add_argument("--beside", type=int, default=0, help="short streams that run meanwhile")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--aim-ms", type=float, default=20)
    args = parser.parse_args()
    head("Round", "Longest gap, ms", "With a drain, ms", "Added, ms", "Blocks copied ahead", "Sent in the pause")
    added = []
    with at_gpu_speed(args.bin, "llama-8b,device=h100", args.gbps * 1e9 / 8 / REAL_BYTES, NODES) as cluster:
        for number in range(1, args.rounds + 1):
            plain, drained = (measure(cluster, args, drains) for drains in (False, True))
            if drained.ids != plain.ids:
                sys.exit("the drain changed the tokens")
            if drained.timings["attempts"] != 2 or not drained.timings.get("handover"):
                sys.exit(f"the stream did not migrate once; raise --answer-tokens: {drained.timings}")
            before, after, transfer = longest_gap_ms(plain), longest_gap_ms(drained), drained.timings["handover"]
            added.append(after - before)
            gaps = (f"{gap:.1f}" for gap in (before, after, after - before))
            row(number, *gaps, transfer["blocks_had"], transfer["blocks_sent"])
    median = statistics.median(added)
    print(f"\nA drain adds {median:.1f} ms in the median, and {max(added):.1f} ms at most.")
    if median > args.aim_ms:
        sys.exit(f"that is above the aim of {args.aim_ms:g} ms")


if __name__ == "__main__":
    main()
