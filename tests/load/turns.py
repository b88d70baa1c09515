"""The CPU time of an agent's turn in the proxy, the gateway and a mock node, by the length of its history.

A cached turn adds 700 tokens to a conversation; a new one shares nothing with earlier ones. With --dynamo, the same
Chat Completions requests also go to Dynamo's frontend before its mock worker.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "agents")]

import client
import scripted
from cluster import ANY_PORT, Cluster, Process, reserve_port, wait_for
from rounds import argument_parser, head, row

MESSAGE_TOKENS = 350
CONTEXT = 1_200_000
# The mock engine needs over a minute for a new prompt of a million tokens.
NEW_TOKENS_MAX = 200_000
# Each is one token of SmolLM2.
WORDS = ["the", "water", "turns", "wheel", "mill", "and", "file", "line", "test", "value", "return", "with", "from"]
Messages = list[dict[str, str]]
APIS: dict[str, Callable[[Messages], dict[str, Any]]] = {
    "chat/completions": lambda messages: {"messages": messages, "max_tokens": 1},
    "messages": lambda messages: {"messages": messages, "max_tokens": 1},
    "responses": lambda messages: {"input": messages, "max_output_tokens": 1, "store": False},
}


def cpu_ms(pid: int) -> float:
    """Of all threads, also those that have ended."""
    return 1000 * time.clock_gettime((~pid << 3) | 2)


def conversation(seed: str) -> Iterator[dict[str, str]]:
    words = random.Random(seed)
    for role in itertools.cycle(["user", "assistant"]):
        yield {"role": role, "content": " ".join(words.choices(WORDS, k=MESSAGE_TOKENS - 5))}


def bodies(api: str, tokens: int, is_cached: bool, count: int) -> Iterator[bytes]:
    length = tokens // MESSAGE_TOKENS | 1
    for turn in range(count):
        seed, more = (f"{tokens}", 2 * turn) if is_cached else (f"{tokens}/{turn}", 0)
        messages = [*itertools.islice(conversation(seed), length), *itertools.islice(conversation(api), 1, 1 + more)]
        yield json.dumps({"model": "model", **APIS[api](messages)}).encode()


def measure(url: str, pids: list[int], requests: list[bytes]) -> list[float]:
    """Mean milliseconds of each process for a request, after the first."""
    client.send_ok(url, requests[0]).read()
    time.sleep(0.5)
    before = [cpu_ms(pid) for pid in pids]
    for body in requests[1:]:
        client.send_ok(url, body).read()
    return [(cpu_ms(pid) - start) / (len(requests) - 1) for pid, start in zip(pids, before)]


@contextlib.contextmanager
def dynamo_frontend(cluster: Cluster, python: str, model: Path) -> Iterator[tuple[str, int]]:
    hosts = ["DYN_TCP_RPC_HOST", "DYN_TCP_RESPONSE_STREAM_HOST", "DYN_EVENT_PLANE_HOST"]
    env = {**os.environ, **dict.fromkeys(hosts, "127.0.0.1"), "HF_HUB_OFFLINE": "1", "DYN_LOG": "error"}
    env["DYN_FILE_KV"] = str(cluster.folder / "kv")
    port, found = reserve_port(), ["--discovery-backend", "file"]
    flags = ["--router-mode", "kv", "--http-host", "127.0.0.1", "--http-port", port]
    frontend = [python, "-m", "dynamo.frontend", *found, *flags]
    flags = ["--model-path", model, "--model-name", "model", "--speedup-ratio", 1e6, "--num-gpu-blocks-override", 40000]
    url = f"http://127.0.0.1:{port}"

    def serves() -> bool:
        with contextlib.suppress(OSError):
            return bool(client.ask(f"{url}/v1/models")["data"])
        return False

    with Process(frontend, env) as process, Process([python, "-m", "dynamo.mocker", *found, *flags], env) as mocker:
        wait_for("Dynamo serves", serves, [process, mocker])
        yield url, process.pid


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--tokens", type=int, nargs="+", default=[10_000, 100_000, 1_000_000])
    parser.add_argument("--turns", type=int, default=20)
    parser.add_argument("--dynamo", metavar="PYTHON", help="of an environment with ai-dynamo")
    parser.add_argument("--millproxy", action="store_true", help="measure millproxy, not the proxy within millctl")
    args = parser.parse_args()
    with Cluster(args.bin) as cluster, contextlib.ExitStack() as peers:
        model = scripted.Model(cluster.folder / "model", CONTEXT, None).folder
        flags = f"--coordinators 1 --prefill 0 --decode 1 --kv-blocks {CONTEXT // 12} --model-name model"
        cluster.up(model, f"{flags} --dtype f32 --checksum-engine 0 --speculative-tokens 0")
        status = cluster.query("cluster status")
        pids = [cluster.named("millctl")[0].pid, status["members"][0]["pid"], status["nodes"][0]["pid"]]
        if args.millproxy:
            gateway = status["members"][0]["http"]
            proxy = cluster.spawn("proxy", f"millproxy --listen={ANY_PORT} --health={ANY_PORT} --gateways={gateway}")
            cluster.url = proxy.url("http")
            pids[0] = proxy.pid
        dynamo = peers.enter_context(dynamo_frontend(cluster, args.dynamo, model)) if args.dynamo else None
        head("Tokens", "Turn", "API", "Proxy, ms", "Gateway, ms", "Node with mock engine, ms", "Dynamo's frontend, ms")
        cases = [(api, True) for api in APIS] + [("chat/completions", False)]
        for tokens, (api, is_cached) in itertools.product(args.tokens, cases):
            if not is_cached and tokens > NEW_TOKENS_MAX:
                continue
            turns = args.turns if is_cached else max(2, args.turns // 5)
            requests = list(bodies(api, tokens, is_cached, turns + 1))
            own = [f"{ms:.1f}" for ms in measure(f"{cluster.url}/v1/{api}", pids, requests)]
            peer = "-"
            if dynamo and api == "chat/completions":
                peer = f"{measure(f'{dynamo[0]}/v1/{api}', [dynamo[1]], requests)[0]:.1f}"
            row(f"{tokens:,}", "cached" if is_cached else "new", api, *own, peer)


if __name__ == "__main__":
    main()
