"""The time that a drain adds to the longest gap between two tokens of a long stream, on mock nodes at GPU speed.

The nodes sleep for the step times of Llama 8B on an H100. They keep a tiny model's KV, so their links are slowed by as
much as it is smaller. Each round streams once undisturbed and once through a drain, and compares the tokens.
Exits with 1 if the median is above the aim. It needs a quiet machine.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from mock_cluster import TINY_BYTES, run, write_model

# KV of a token of Llama 8B in bf16.
REAL_BYTES = 32 * 2 * 8 * 128 * 2
# Gaps count from this token on, and the drain begins there.
FIRST_TOKEN = 50
SHORT_PROMPT_TOKENS = 500


@dataclass
class Cluster:
    url: str
    millctl: Path
    state: Path

    def nodes(self, *words: str) -> None:
        run(self.millctl, "nodes", *words, "--dir", self.state)


@dataclass
class Stream:
    ids: list[int] = field(default_factory=list)
    times: list[float] = field(default_factory=list)
    timings: dict[str, Any] = field(default_factory=dict)

    def longest_gap_ms(self) -> float:
        return 1e3 * max(later - earlier for earlier, later in itertools.pairwise(self.times[FIRST_TOKEN:]))


@contextlib.contextmanager
def start(args: argparse.Namespace) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory() as scratch:
        model, state, millctl = Path(scratch, "model"), Path(scratch, "cluster"), args.bin / "millctl"
        write_model(model)
        words = [millctl, "local", "up", "--model", model, "--model-name", "m", "--dir", state, "--http", "127.0.0.1:0"]
        words += ["--coordinators", 1, "--prefill", 0, "--decode", 2, "--threads", 1, "--checksum-engine", 0]
        words += ["--speculative-tokens", 0, "--kv-blocks", 16384, "--step-tokens", 8192, "--max-num-seqs", 256]
        rate = round(args.gbps * 1e9 / 8 * TINY_BYTES / REAL_BYTES)
        mock = {"MILLRACE_CHECKSUM_TIMING": "llama-8b,device=h100", "MILLRACE_CHECKSUM_LINK_RATE": str(rate)}
        env = {**os.environ, **mock, "XDG_STATE_HOME": scratch}
        with subprocess.Popen(list(map(str, words)), stdout=subprocess.PIPE, text=True, env=env) as up:
            try:
                ready = up.stdout.readline() if up.stdout else ""
                if not ready.startswith("ready "):
                    sys.exit("the cluster did not start")
                yield Cluster(ready.split()[1].rstrip("/"), millctl, state)
            finally:
                up.terminate()


def stream(url: str, tokens: tuple[int, int], on_token: Callable[[int], None] = lambda _: None) -> Stream:
    """Streams an answer that shares no KV with any other. `tokens` are those of the prompt and of the answer."""
    body = {"model": "m", "prompt": [3 + at * 7 % 290 for at in range(tokens[0])], "max_tokens": tokens[1]}
    body |= {"temperature": 0, "ignore_eos": True, "stream": True, "return_token_ids": True, "millrace_timings": True}
    body["cache_salt"] = os.urandom(8).hex()
    headers = {"content-type": "application/json"}
    got = Stream()
    with urllib.request.urlopen(
        urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
    ) as r:
        for line in r:
            if not line.startswith(b"data: {"):
                continue
            now, chunk = time.perf_counter(), json.loads(line[6:])
            got.timings = chunk.get("millrace") or got.timings
            for token in (token for choice in chunk.get("choices", []) for token in choice.get("token_ids") or []):
                got.ids.append(token)
                got.times.append(now)
                on_token(len(got.ids))
    if len(got.ids) != tokens[1]:
        sys.exit(f"a stream ended after {len(got.ids)} of {tokens[1]} tokens")
    return got


def measure(cluster: Cluster, args: argparse.Namespace, drains: bool) -> Stream:
    """One long stream that begins on decode-1."""
    cluster.nodes("uncordon", "decode-1")
    cluster.nodes("cordon", "decode-2")
    with ThreadPoolExecutor(args.beside + 2) as pool:
        tasks: list[Any] = []

        def on_token(count: int) -> None:
            if count == 1:
                tasks.append(pool.submit(cluster.nodes, "uncordon", "decode-2"))
                short = (SHORT_PROMPT_TOKENS, args.answer_tokens)
                tasks.extend(pool.submit(stream, cluster.url, short) for _ in range(args.beside))
            if count == FIRST_TOKEN and drains:
                tasks.append(pool.submit(cluster.nodes, "drain", "decode-1"))

        got = stream(cluster.url, (args.prompt_tokens, args.answer_tokens), on_token)
        for task in tasks:
            task.result()
    return got


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="folder of the programs")
    parser.add_argument("--prompt-tokens", type=int, default=32000)
    parser.add_argument("--answer-tokens", type=int, default=600, help="must outlast the copy")
    parser.add_argument("--gbps", type=float, default=25, help="the link's rate for the real model's KV")
    parser.add_argument("--beside", type=int, default=0, help="short streams that run meanwhile")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--aim-ms", type=float, default=20)
    args = parser.parse_args()
    print("| Round | Longest gap, ms | With a drain, ms | Added, ms | Blocks copied ahead | Sent in the pause |")
    print("|---" * 6 + "|")
    added = []
    with start(args) as cluster:
        for number in range(1, args.rounds + 1):
            plain, drained = (measure(cluster, args, drains) for drains in (False, True))
            if drained.ids != plain.ids:
                sys.exit("the drain changed the tokens")
            if drained.timings["attempts"] != 2 or not drained.timings.get("handover"):
                sys.exit(f"the stream did not migrate once; raise --answer-tokens: {drained.timings}")
            before, after, transfer = plain.longest_gap_ms(), drained.longest_gap_ms(), drained.timings["handover"]
            added.append(after - before)
            blocks = f"{transfer['blocks_had']} | {transfer['blocks_sent']}"
            print(f"| {number} | {before:.1f} | {after:.1f} | {after - before:.1f} | {blocks} |", flush=True)
    median = statistics.median(added)
    print(f"\nA drain adds {median:.1f} ms in the median, and {max(added):.1f} ms at most.")
    if median > args.aim_ms:
        sys.exit(f"that is above the aim of {args.aim_ms:g} ms")


if __name__ == "__main__":
    main()
