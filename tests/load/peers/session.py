"""Times whole agent sessions through the HTTP APIs of Millrace, llama.cpp and ik_llama.cpp, by turns in one run.

A cell is a model, a history, a kind of session and a number of agents. The models have a few random layers and known
answers (scripted_model.py), and a server that answers otherwise ends the run. Histories are computed before the clock
starts. Each cell is compared with the fastest of the peers' settings in that cell.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import signal
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[2] / "harness"))

import client
from cluster import ANY_PORT, Cluster
from engines import READY_S, peer, run, spread
from install import GGUF, install_llama, python_with
from session_scripts import KINDS, Scripts, Turn

MODELS = ["dense", "moe"]
HISTORIES = [4000, 30_000]
AGENTS = [1, 4]
# What a session adds to its history, at most.
SESSION_TOKENS_MAX = 4608

OURS = "millrace"
IK_F16 = "-mqkv -muge -thp"
IK_Q8 = f"{IK_F16} -ctk q8_0 -ctv q8_0"
# ik_llama.cpp drafts only with one slot. Agents then take turns, and its prompt cache swaps their KV.
IK_DRAFTS = "--spec-type suffix:n_max=16,n_min=2,suffix_min_match_len=3"
# The flags of each server. The first word of its name is the program.
SERVERS = {
    OURS: "",
    "millrace no-drafts": "--speculative-tokens 0",
    "millrace int8-kv": "--kv-cache-dtype int8",
    "llama.cpp default-drafts": "--spec-default",
    "llama.cpp short-drafts": "--spec-type ngram-simple --spec-ngram-simple-size-n 3 --spec-ngram-simple-size-m 16",
    "ik f16-kv": f"{IK_F16} {IK_DRAFTS}",
    "ik q8-kv": f"{IK_Q8} {IK_DRAFTS}",
    "ik repacked": f"{IK_Q8} -rtr {IK_DRAFTS}",
    "ik repacked-slots": f"{IK_Q8} -rtr",
}


class Cell(NamedTuple):
    model: str
    history_tokens: int
    kind: str
    agents: int

    def is_held_out(self) -> bool:
        """Half of the cells are, like the squares of one colour on a chessboard. Do not tune on them."""
        places = [self.model == MODELS[0], self.history_tokens == HISTORIES[0], self.agents == AGENTS[0]]
        return (sum(places) + list(KINDS).index(self.kind)) % 2 == 1


class Times(NamedTuple):
    """Of an agent's whole session."""

    first_tokens_s: float
    decode_s: float


class Server(NamedTuple):
    url: str
    model: str
    # A peer with a slot for each agent keeps an agent's KV in the slot that it names.
    has_slots: bool


Results = dict[Cell, dict[str, list[Times]]]


def model_name(url: str) -> str:
    return str(client.ask(f"{url}/v1/models")["data"][0]["id"])


@contextlib.contextmanager
def serving(args: argparse.Namespace, name: str, model: Path, history_tokens: int) -> Iterator[Server]:
    """Starts a server that has room for all agents."""
    program, flags = name.split()[0], SERVERS[name].split()
    if program == OURS:
        with Cluster(args.bin) as cluster:
            host, port = ANY_PORT.split(":")
            words = ["millctl", "serve", model, "--host", host, "--port", port, *flags]
            url = cluster.spawn("millctl", words, cluster.admin).ready(READY_S).rstrip("/")
            yield Server(url, model_name(url), has_slots=False)
        return

    slots = 1 if IK_DRAFTS in SERVERS[name] else max(args.agents)
    size = ["-c", slots * (history_tokens + SESSION_TOKENS_MAX), "-np", slots, "-t", os.cpu_count()]
    path = args.ik_server if program == "ik" else args.cache / "llama" / "llama-server"
    with peer([path, "-m", model, "--host", "127.0.0.1", *size, *flags], {}) as running:
        yield Server(running.url, model_name(running.url), has_slots=slots > 1)


def request(server: Server, agent: int, prompt: list[int], tokens: int) -> dict[str, object]:
    slot = {"id_slot": agent} if server.has_slots else {}
    return {"model": server.model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, **slot}


def run_session(server: Server, agent: int, history: list[int], turns: list[Turn]) -> Times:
    prompt = list(history)
    first_tokens_s = decode_s = 0.0
    for turn in turns:
        prompt += turn.new_tokens
        body = request(server, agent, prompt, len(turn.answer_tokens))

        text = ""
        sent = first = time.perf_counter()
        for event in client.events(f"{server.url}/v1/completions", body):
            if not text:
                first = time.perf_counter()
            text += "".join(choice["text"] for choice in event["choices"])
        first_tokens_s += first - sent
        decode_s += time.perf_counter() - first

        if text != turn.answer:
            raise ValueError(f"{server.url} answered {text!r} and not {turn.answer!r}")
        prompt += turn.answer_tokens
    return Times(first_tokens_s, decode_s)


def run_agents(server: Server, histories: list[list[int]], sessions: list[list[Turn]]) -> Times:
    """The mean times of these sessions, which begin together."""
    with ThreadPoolExecutor(len(sessions)) as pool:
        times = list(pool.map(run_session, itertools.repeat(server), itertools.count(), histories, sessions))
    return Times(*map(statistics.mean, zip(*times)))


def scripted_model(args: argparse.Namespace, shape: str) -> Path:
    """The folder of a model, which is written once."""
    folder = Path(args.cache, "scripted", f"{shape}-{args.layers}-layers")
    if not folder.exists():
        python_with(args.cache / "gguf", GGUF)
        script = [args.cache / "gguf" / "bin" / "python", "-B", Path(__file__).with_name("scripted_model.py")]
        run([*script, shape, args.tokenizer, folder, "--layers", args.layers])
    return folder


def measure(args: argparse.Namespace, shape: str, history_tokens: int, results: Results) -> None:
    """Runs the cells of one model and length of history."""
    folder = scripted_model(args, shape)
    scripts = Scripts(folder / "chain.json")
    histories = [scripts.history(history_tokens) for _ in range(max(args.agents))]

    with contextlib.ExitStack() as stack:
        servers = {}
        for name in args.servers:
            server = servers[name] = stack.enter_context(serving(args, name, folder / "model.gguf", history_tokens))
            for agent, history in enumerate(histories):
                client.ask(f"{server.url}/v1/completions", request(server, agent, history, 2), timeout_s=READY_S)

        for _, kind, agents in itertools.product(range(args.rounds), args.kinds, args.agents):
            cell = Cell(shape, history_tokens, kind, agents)
            if args.held_out and not cell.is_held_out():
                continue

            sessions = [scripts.session(KINDS[kind]) for _ in range(agents)]
            for name, server in servers.items():
                times = run_agents(server, histories, sessions)
                results[cell][name].append(times)
                print(f"{cell} {name}: {times[0]:.2f} s + {times[1]:.2f} s", file=sys.stderr, flush=True)


def print_tables(results: Results) -> None:
    print("| model | history | kind | agents | server | first tokens, s | decode, s | its time over Millrace's |")
    print("|---|--:|---|--:|---|--:|--:|--:|")
    speedups: dict[bool, list[float]] = defaultdict(list)
    for cell, by_server in results.items():
        peer_ratios = []
        for name, rounds in by_server.items():
            ratios = [sum(theirs) / sum(ours) for theirs, ours in zip(rounds, by_server[OURS])]
            medians = [f"{statistics.median(seconds):.2f}" for seconds in zip(*rounds)]
            print("|", " | ".join([*map(str, cell), name, *medians, spread(ratios)]), "|")
            if not name.startswith(OURS):
                peer_ratios.append(statistics.median(ratios))
        if peer_ratios:
            speedups[cell.is_held_out()].append(min(peer_ratios))

    print("\n| cells | speedup over the fastest peer: geometric mean | worst |\n|---|--:|--:|")
    for is_held_out, ratios in sorted(speedups.items()):
        cells = f"{len(ratios)} {'held out' if is_held_out else 'for tuning'}"
        print(f"| {cells} | {statistics.geometric_mean(ratios):.2f} | {min(ratios):.2f} |")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True)
    parser.add_argument("--cache", type=Path, required=True, help="the folder for peers and models")
    parser.add_argument("--tokenizer", type=Path, required=True, help="a GGUF file with a byte-level tokenizer")
    parser.add_argument("--ik-server", type=Path, help="your own build of ik_llama.cpp's llama-server")
    parser.add_argument("--servers", nargs="+", choices=SERVERS, help="those beside Millrace; default: all peers")
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    parser.add_argument("--histories", nargs="+", type=int, default=HISTORIES, metavar="TOKENS")
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--agents", nargs="+", type=int, default=AGENTS)
    parser.add_argument("--held-out", action="store_true", help="only the cells that are not for tuning")
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()

    peers = ("llama.cpp", "ik") if args.ik_server else ("llama.cpp",)
    others = args.servers or [name for name in SERVERS if name.startswith(peers)]
    args.servers = list(dict.fromkeys([OURS, *others]))
    if not args.ik_server and any(name.startswith("ik") for name in args.servers):
        parser.error("ik_llama.cpp needs --ik-server")
    return args


def main() -> None:
    # The servers would otherwise outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    args = arguments()
    if any(name.startswith("llama.cpp") for name in args.servers):
        install_llama(args.cache)

    results: Results = defaultdict(lambda: defaultdict(list))
    for shape, history_tokens in itertools.product(args.models, args.histories):
        measure(args, shape, history_tokens, results)
    print_tables(results)


if __name__ == "__main__":
    main()
