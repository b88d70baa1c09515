"""Speed and peak memory of a model on two CPU ranks, relative to one process with as many threads.

Starts three aggregated clusters (one rank, tensor parallel, pipeline parallel) and measures them in turn.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import statistics
import time
import urllib.request
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from speculation import cluster

SPLITS = {"one": [], "tensor": ["--tensor-parallel-size", "2"], "pipeline": ["--pipeline-parallel-size", "2"]}
SALTS = itertools.count()


def stream(url: str, prompt_tokens: int, tokens: int) -> list[float]:
    """When each token came. Nothing is found in the cache."""
    salt = next(SALTS)
    prompt = [10 + (7 * index + salt) % 200 for index in range(prompt_tokens)]
    body = {"model": "model", "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    body |= {"stream": True, "return_token_ids": True, "cache_salt": str(salt)}
    with urllib.request.urlopen(f"{url}/v1/completions", json.dumps(body).encode()) as response:
        events = ((time.monotonic(), json.loads(line[5:])) for line in response if b'"token_ids"' in line)
        return [at for at, event in events for _ in event["choices"][0]["token_ids"]]


def prefill(url: str) -> float:
    start = time.monotonic()
    return 512 / (stream(url, 512, 1)[0] - start)


def decode(url: str) -> float:
    """Tokens per second while all 8 streams run."""
    with ThreadPoolExecutor(8) as pool:
        streams = list(pool.map(lambda _: stream(url, 4, 20), range(8)))
    start, end = max(times[0] for times in streams), min(times[-1] for times in streams)
    if end <= start:
        raise SystemExit("the streams did not overlap; use a larger model")
    return sum(start < at <= end for times in streams for at in times) / (end - start)


def compare(name: str, measure: Callable[[str], float], urls: dict[str, str], rounds: int) -> None:
    rates: dict[str, list[float]] = {split: [] for split in urls}
    for number in range(rounds):
        for split in reversed(urls) if number % 2 else urls:
            rates[split].append(measure(urls[split]))
    for split, own in rates.items():
        ratios = [rate / base for rate, base in zip(own, rates["one"], strict=True)]
        spread = f"{statistics.median(ratios):.2f} of one process ({min(ratios):.2f} to {max(ratios):.2f})"
        print(f"{name}, {split}: {statistics.median(own):.1f} tokens/s, {spread}", flush=True)


def descendants(pid: int) -> list[int]:
    """Parents come before their children."""
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(stat.read_text().rpartition(") ")[2].split()[1]) == pid:
                children.append(int(stat.parent.name))
    return [each for child in children for each in (child, *descendants(child))]


def is_rank(pid: int) -> bool:
    return Path(f"/proc/{pid}/comm").read_text().strip() == "decode-node"


def peak_mib(pid: int) -> int:
    """Pages of the shared KV pool count for each rank that has touched them."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="directory of millctl and the servers")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--threads", default="2", help="of each node, over all its ranks")
    parser.add_argument("--rounds", type=int, default=2)
    args = parser.parse_args()
    common = ["--threads", args.threads, "--speculative-tokens", "0", "--kv-blocks", "256"]
    os.environ["MILLRACE_LIBTORCH_ABOVE"] = "never"
    with contextlib.ExitStack() as stack:
        urls, nodes = {}, {}
        for split, flags in SPLITS.items():
            before = descendants(os.getpid())
            urls[split] = stack.enter_context(cluster(args.bin, args.model, common + flags))
            nodes[split] = [pid for pid in descendants(os.getpid()) if pid not in before and is_rank(pid)]
            stream(urls[split], 16, 2)
        compare("prefill 512", prefill, {split: urls[split] for split in ("one", "tensor")}, args.rounds)
        compare("decode 8", decode, urls, args.rounds)
        for split, ranks in nodes.items():
            print(f"peak memory by rank, {split}: {', '.join(f'{peak_mib(pid)} MiB' for pid in ranks)}")


if __name__ == "__main__":
    main()
