"""Prefill and decode speed of one node, for the benchmarks that compare a node's settings."""

from __future__ import annotations

import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import Cluster, local_cluster

ONE_NODE = ["--coordinators", "1", "--prefill", "0", "--decode", "1", "--model-name", "model"]
PLAIN = ["--speculative-tokens", "0", "--kv-blocks", "256"]
SALTS = itertools.count()


def start_node(stack: ExitStack, binaries: Path, model: object, flags: list[str]) -> Cluster:
    """An aggregated cluster that has answered once."""
    print(f"starting {model}", *flags, file=sys.stderr, flush=True)
    cluster = stack.enter_context(local_cluster(binaries, model, ONE_NODE + flags))
    token_times(cluster, 16, 2)
    return cluster


def token_times(cluster: Cluster, prompt_tokens: int, tokens: int) -> list[float]:
    """When each token came. Nothing is found in the cache."""
    salt = next(SALTS)
    prompt = [10 + (7 * index + salt) % 200 for index in range(prompt_tokens)]
    body = {**client.GREEDY, "prompt": prompt, "max_tokens": tokens, "cache_salt": str(salt)}
    return client.stream(f"{cluster.url}/v1/completions", body).times


def prefill(cluster: Cluster) -> float:
    """Tokens per second of a prompt of 512."""
    start = time.monotonic()
    return 512 / (token_times(cluster, 512, 1)[0] - start)


def decode(cluster: Cluster, concurrency: int, tokens: int) -> float:
    with ThreadPoolExecutor(concurrency) as pool:
        return joint_rate(list(pool.map(lambda _: token_times(cluster, 4, tokens), range(concurrency))))


def joint_rate(streams: list[list[float]]) -> float:
    """Tokens per second while all streams run."""
    start, end = max(times[0] for times in streams), min(times[-1] for times in streams)
    if end <= start:
        sys.exit("the streams did not overlap; use longer answers or a larger model")
    return sum(start < at <= end for times in streams for at in times) / (end - start)


def ranks(cluster: Cluster) -> list[int]:
    """The node's processes, parents first."""
    return family(cluster.query("cluster status")["nodes"][0]["pid"])


def family(pid: int) -> list[int]:
    children = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            if int(stat.read_text().rpartition(") ")[2].split()[1]) == pid:
                children.append(int(stat.parent.name))
    return [pid, *(each for child in children for each in family(child))]
