"""The CPU time of an agent's turn in the proxy, the gateway and a mock node, by the length of its history.

Messages are pieces of this project's Rust source. A cached turn adds about 700 tokens to a conversation; a new one
shares no prefix with earlier ones. With --dynamo, the same Chat Completions requests also go to Dynamo's frontend
before its mock worker, in alternating rounds.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "agents")]

import client
import scripted
from cluster import ANY_PORT, Cluster, Process, reserve_port, wait_for
from rounds import argument_parser, head, row, spread

MESSAGE_TOKENS = 350
CONTEXT = 1_200_000
# The mock engine needs over a minute for a new prompt of a million tokens.
NEW_TOKENS_MAX = 200_000
# A gateway still works on a turn after its answer.
SETTLE_S = 0.05
SOURCES = Path(__file__).resolve().parents[2] / "crates"
Messages = list[dict[str, str]]
APIS: dict[str, Callable[[Messages], dict[str, Any]]] = {
    "chat/completions": lambda messages: {"messages": messages, "max_tokens": 1},
    "messages": lambda messages: {"messages": messages, "max_tokens": 1},
    "responses": lambda messages: {"input": messages, "max_output_tokens": 1, "store": False},
}


@dataclass(frozen=True)
class Server:
    url: str
    pids: tuple[int, ...]


def cpu_ms(pid: int) -> float:
    """Of all threads, also those that have ended."""
    return 1000 * time.clock_gettime((~pid << 3) | 2)


class Conversations:
    """Source code has many rare words, so it costs a tokenizer more than prose does."""

    def __init__(self, server: Server) -> None:
        self.text = "".join(path.read_text() for path in sorted(SOURCES.glob("*/src/**/*.rs")))

        # A sample gives the length at which a message has MESSAGE_TOKENS on average.
        self.message_characters = 1000
        sample = list(itertools.islice(self.conversation("sample"), 101))
        body = {"model": "model", **APIS["chat/completions"](sample)}
        tokens = client.ask(f"{server.url}/v1/chat/completions", body)["usage"]["prompt_tokens"]
        self.message_characters = self.message_characters * len(sample) * MESSAGE_TOKENS // tokens

    def conversation(self, seed: str) -> Iterator[dict[str, str]]:
        draw = random.Random(seed)
        for role in itertools.cycle(["user", "assistant"]):
            start = draw.randrange(len(self.text) - self.message_characters)
            yield {"role": role, "content": self.text[start : start + self.message_characters]}

    def bodies(self, api: str, tokens: int, is_cached: bool, count: int) -> Iterator[bytes]:
        length = tokens // MESSAGE_TOKENS | 1
        for turn in range(count):
            seed, more = (f"{tokens}", 2 * turn) if is_cached else (f"{tokens}/{turn}", 0)
            history = itertools.islice(self.conversation(seed), length)
            messages = [*history, *itertools.islice(self.conversation(api), 1, 1 + more)]
            yield json.dumps({"model": "model", **APIS[api](messages)}).encode()


def measure(server: Server, api: str, requests: list[bytes]) -> list[float]:
    """Mean milliseconds of each process for a request."""
    before = [cpu_ms(pid) for pid in server.pids]
    for body in requests:
        client.send_ok(f"{server.url}/v1/{api}", body).read()
    time.sleep(SETTLE_S)
    return [(cpu_ms(pid) - start) / len(requests) for pid, start in zip(server.pids, before)]


def in_rounds(servers: list[Server], api: str, requests: list[bytes], turns: int) -> list[list[list[float]]]:
    """Milliseconds by server, round and process. The first request only fills the caches."""
    for server in servers:
        measure(server, api, requests[:1])
    time.sleep(0.5)
    figures: dict[Server, list[list[float]]] = {server: [] for server in servers}
    for number, start in enumerate(range(1, len(requests), turns)):
        for server in servers[:: -1 if number % 2 else 1]:
            figures[server].append(measure(server, api, requests[start : start + turns]))
    return list(figures.values())


def cells(own: list[list[float]], peer: list[list[float]] | None = None) -> list[str]:
    """The median of each process, and the rounds' ratios of proxy and gateway to the peer."""
    medians = [f"{statistics.median(process):.1f}" for process in zip(*own)]
    if peer is None:
        return [*medians, "-", "-"]
    frontend = [ms for [ms] in peer]
    ratios = [(proxy + gateway) / ms for (proxy, gateway, _), ms in zip(own, frontend)]
    return [*medians, f"{statistics.median(frontend):.1f}", spread(ratios)]


def start_millrace(cluster: Cluster, model: Path, has_millproxy: bool, engine: str = "--checksum-engine 0") -> Server:
    """The server's processes are the proxy, the gateway and the node."""
    flags = f"--coordinators 1 --prefill 0 --decode 1 --kv-blocks {CONTEXT // 12} --model-name model"
    cluster.up(model, f"{flags} --dtype f32 {engine} --speculative-tokens 0")
    status = cluster.query("cluster status")
    gateway = status["members"][0]
    proxy = cluster.named("millctl")[0]
    if has_millproxy:
        addresses = f"--listen={ANY_PORT} --health={ANY_PORT} --gateways={gateway['http']}"
        proxy = cluster.spawn("proxy", f"millproxy {addresses}")
        cluster.url = proxy.url("http")
    return Server(cluster.url, (proxy.pid, gateway["pid"], status["nodes"][0]["pid"]))


@contextlib.contextmanager
def dynamo_frontend(cluster: Cluster, python: str, model: Path, speedup: float = 1e6) -> Iterator[Server]:
    hosts = ["DYN_TCP_RPC_HOST", "DYN_TCP_RESPONSE_STREAM_HOST", "DYN_EVENT_PLANE_HOST"]
    env = {**os.environ, **dict.fromkeys(hosts, "127.0.0.1"), "HF_HUB_OFFLINE": "1", "DYN_LOG": "error"}
    env["DYN_FILE_KV"] = str(cluster.folder / f"kv-{speedup}")
    env["DYN_TOKENIZER_CACHE_BYTES"] = str(8 << 30)
    port, found = reserve_port(), ["--discovery-backend", "file"]
    flags = ["--router-mode", "kv", "--http-host", "127.0.0.1", "--http-port", port]
    frontend = [python, "-m", "dynamo.frontend", *found, *flags]
    flags = ["--model-path", model, "--model-name", "model", "--speedup-ratio", speedup]
    flags += ["--num-gpu-blocks-override", 400_000, "--max-num-seqs", 4096]
    url = f"http://127.0.0.1:{port}"

    def serves() -> bool:
        with contextlib.suppress(OSError):
            return bool(client.ask(f"{url}/v1/models")["data"])
        return False

    with Process(frontend, env) as process, Process([python, "-m", "dynamo.mocker", *found, *flags], env) as mocker:
        wait_for("Dynamo serves", serves, [process, mocker])
        yield Server(url, (process.pid,))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--tokens", type=int, nargs="+", default=[10_000, 100_000, 1_000_000])
    parser.add_argument("--turns", type=int, default=5, help="cached turns of a round; a fifth as many are new")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--dynamo", metavar="PYTHON", help="of an environment with ai-dynamo")
    parser.add_argument("--millproxy", action="store_true", help="measure millproxy, not the proxy within millctl")
    args = parser.parse_args()
    with Cluster(args.bin) as cluster, contextlib.ExitStack() as peers:
        model = scripted.Model(cluster.folder / "model", CONTEXT, None).folder
        millrace = start_millrace(cluster, model, args.millproxy)
        dynamo = peers.enter_context(dynamo_frontend(cluster, args.dynamo, model)) if args.dynamo else None
        conversations = Conversations(millrace)
        head("Tokens", "Turn", "API", "Proxy, ms", "Gateway, ms", "Mock node, ms", "Dynamo's frontend, ms", "Ratio")
        cases = [(api, True) for api in APIS] + [("chat/completions", False)]
        for tokens, (api, is_cached) in itertools.product(args.tokens, cases):
            if not is_cached and tokens > NEW_TOKENS_MAX:
                continue
            turns = args.turns if is_cached else max(1, args.turns // 5)
            requests = list(conversations.bodies(api, tokens, is_cached, 1 + args.rounds * turns))
            servers = [millrace, dynamo] if dynamo and api == "chat/completions" else [millrace]
            figures = in_rounds(servers, api, requests, turns)
            row(f"{tokens:,}", "cached" if is_cached else "new", api, *cells(*figures))


if __name__ == "__main__":
    main()
