"""Our engines and other systems', each behind its own server, asked by the same client with the same plans, in turn and in one run.

usage: engines.py --bin target/release --model MODEL --cache FOLDER [--rounds 3] [--short] [--together] [--servers A,B] [--cases C,D] [--beside A] [--kv-gib 2] [--ik-bench PATH]

Servers are installed by `install.py` into FOLDER; those that are not there are left out, and that is said. Every round starts each
server once, asks it everything, and stops it; the figure is the median over rounds, beside the least and the most. All run
on all processors of this machine; ours is one prefill and one decode node, or (`whole`) one decode node that does all; `split` always hands over. `file`: weights
as quantised in the file. With `--together` all run from the beginning to the end and take turns at every case, so that a machine whose speed
changes by the minute is as fast for one as for the other; those that wait have to leave the processors alone. `--beside` adds each figure's ratio
to that server's in the same round. `llama.cpp-file` needs a GGUF file; transformers is called as a library, for prefill and decode only.
`--ik-bench` names your own build of ik_llama.cpp's `llama-batched-bench`, which times itself, for prefill and decode only.
The last table compares Millrace with the best peer in each weight format. Speculative decoding is off: answers to random prompts loop.
`--short` makes prefill 1 request, and decode 32 tokens in and 24 out.

prefill   one request at a time with one token of answer: tokens of the prompt over the mean time to the first token
decode    N users at once, 128 tokens in and 96 out: N over the median time between two tokens
serving   N users at once, 256 tokens in and 64 out: all tokens of answers over the time of the run, and the time to the first token
cold      1,500 new tokens and two of answer, one request: the time to the first token, and to the second, which waits for a hand-over
warm      1,500 tokens that were asked before and 32 that were not: the median time to the first token
turn      700 new tokens on 7,000 that were asked before, with one token of answer: the time of the request
attention what a history of 30,000 tokens adds to a decode step; `make bench NAME=engines-attention` runs it on one layer with grouped heads
"""

import argparse
import contextlib
import ctypes.util
import itertools
import json
import os
import pathlib
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import typing

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))

import client
import ik_llama
from cluster import Process, local_cluster, reserve_port, wait_for
from install import GGUF_TYPES, OFFLINE, OPENVINO_FORMATS, as_directory, as_gguf, as_openvino

# The first start of some compiles for many minutes.
READY_S = 1800
# Of a server that is not installed, does not start or answers wrongly.
FAILURES = (RuntimeError, ValueError, OSError, client.ApiError)


class Case(typing.NamedTuple):
    plan: list  # for `millload plan`
    rows: typing.Callable  # figures by name, of its result
    batch: tuple = ()  # as for `random_plan`, where a library without a scheduler can do the same


class Turn(typing.NamedTuple):
    """An agent's turn. Every round has the same history, because computing it takes minutes."""

    history_tokens: int
    new_tokens: int
    batch: tuple = ()

    def measure(self, url: str, seed: int) -> dict[str, float]:
        history = random_tokens(self.history_tokens, 0)
        complete(url, history, READY_S)

        began = time.perf_counter()
        complete(url, history + random_tokens(self.new_tokens, seed), READY_S)
        return {f"turn, {self.new_tokens} tokens on {self.history_tokens}, ms": 1e3 * (time.perf_counter() - began)}


class Attention(typing.NamedTuple):
    """What a cached history adds to a decode step. Each server's own cost of a request and of a step cancels out."""

    history_tokens: int
    steps: int = 128
    batch: tuple = ()

    def measure(self, url: str, _seed: int) -> dict[str, float]:
        added_ms = self.step_ms(url, self.history_tokens) - self.step_ms(url, 16)
        return {f"decode attention on {self.history_tokens} tokens, ms": added_ms}

    def step_ms(self, url: str, history_tokens: int) -> float:
        history = random_tokens(history_tokens, 0)
        complete(url, history, READY_S)

        ends = [time.perf_counter()]
        for tokens in (1, 1 + self.steps):
            complete(url, history, READY_S, tokens)
            ends.append(time.perf_counter())
        return 1e3 * ((ends[2] - ends[1]) - (ends[1] - ends[0])) / self.steps


def random_tokens(count: int, seed: int) -> list[int]:
    return random.Random(seed).choices(range(1000, 30_000), k=count)


def complete(url: str, prompt: list[int], timeout_s: float, tokens: int = 1) -> None:
    model = client.ask(f"{url}/v1/models", timeout_s=5)["data"][0]["id"]
    body = {"model": model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": True}
    answer = client.ask(f"{url}/v1/completions", body, timeout_s=timeout_s)
    if tokens > 1 and answer["usage"]["completion_tokens"] < tokens:
        raise ValueError(f"an answer has fewer than {tokens} tokens: {answer['usage']}")


def random_plan(prompt, output, users, requests):
    lengths = ["random", "--prompt", prompt, "--output", output, "--requests", requests]
    return [*lengths, "--arrivals", "closed", "--users", users]


def prefill_case(tokens, requests=6):
    rows = lambda result: {f"prefill, {tokens} tokens, tokens/s": tokens * 1e3 / mean(result, "ttft_sent")}
    batch = (tokens, 1, 1, requests)
    return Case(random_plan(*batch), rows, batch)


def decode_case(users, prompt=128, output=96, requests_min=2):
    # A server that holds back parts of characters may send too few chunks for a median.
    itl = lambda result: result["times"]["itl"]["percentiles"][0] or mean(result, "tpot")
    rows = lambda result: {f"decode, {users} at once, tokens/s": users * 1e3 / itl(result)}
    batch = (prompt, output, users, max(requests_min, users))
    return Case(random_plan(*batch), rows, batch)


def serving_case(users):
    name = f"serving, {users} at once"
    rows = lambda result: {
        f"{name}, tokens/s": result["output_tokens_per_s"],
        f"{name}, TTFT p50 ms": p50(result, "ttft_sent"),
    }
    return Case(random_plan(256, 64, users, 4 * users), rows)


def cold_case():
    rows = lambda result: {
        "cold, 1500 tokens, first token, ms": mean(result, "ttft_sent"),
        "cold, 1500 tokens, second token, ms": mean(result, "e2e_sent"),
    }
    return Case(random_plan(1500, 2, 1, 1), rows)


def warm_case(name, cached, new):
    shared = ["prefix", "--groups", 1, "--prefix", cached, "--prompt", new, "--output", 1, "--requests", 24]
    rows = lambda result: {f"{name}, {cached} tokens shared, TTFT p50 ms": p50(result, "ttft_sent")}
    return Case([*shared, "--arrivals", "closed", "--users", 1], rows)


CASES = {
    "prefill-512": prefill_case(512),
    "prefill-2048": prefill_case(2048),
    "decode-1": decode_case(1),
    "decode-8": decode_case(8),
    "decode-32": decode_case(32),
    "serving-8": serving_case(8),
    "serving-32": serving_case(32),
    "cold": cold_case(),
    "warm": warm_case("warm", 1500, 32),
    "turn": Turn(7000, 700),
    "attention": Attention(30_000),
}
SHORT_CASES = {
    **CASES,
    **{f"prefill-{tokens}": prefill_case(tokens, 1) for tokens in (512, 2048)},
    **{f"decode-{users}": decode_case(users, 32, 24, 1) for users in (1, 8, 32)},
}
# For whatever is done at the first long prompt and at the first batch.
WARM_UP = [Case(random_plan(*batch), lambda _: {}) for batch in [(128, 2, 1, 1), (4, 4, 8, 8)]]


def mean(result, name):
    return result["times"][name]["mean"]


def p50(result, name):
    value = result["times"][name]["percentiles"][0]
    if not value:
        raise ValueError(f"no median of {name}")
    return value


def kv_blocks(args):
    """Blocks of 16 tokens that --kv-gib holds."""
    kinds = json.loads(run([args.bin / "millctl", "model", "show", args.model, "-o", "json"]))["kv"]
    return (args.kv_gib << 30) // next(kind["block_bytes"] for kind in kinds if kind["own"])


def ours(weights, *nodes, sharing=1):
    """`sharing` nodes divide the KV memory among them; millctl decides how they use the processors."""

    def command(args):
        model, kept = (as_gguf(args.cache, args.model, weights), "file") if weights in QUANTISED else (args.model, weights)
        # the others take the memory of their caches before they listen, too
        size = ["--kv-blocks", kv_blocks(args) // sharing, "--kv-populate"]
        env = {"MILLRACE_WEIGHTS": kept, "MILLRACE_SPECULATIVE_TOKENS": "0"}
        return local_cluster(args.bin, model, ["--coordinators", 1, *nodes, *size], env)

    return command


PAIR = ("--prefill", 1, "--decode", 1)
WHOLE = ("--prefill", 0, "--decode", 1)
QUANTISED = ("q8_0", "q4_k_m", "iq4_xs")


def vllm(dtype, *more):
    def command(args):
        model = as_directory(args.cache, args.model)
        longest = 32768 if CASES["attention"] in args.cases else 8192
        context = min(longest, json.loads((model / "config.json").read_text()).get("max_position_embeddings", 1024))
        serve = [args.cache / "vllm" / "bin" / "vllm", "serve", model, "--dtype", dtype, "--max-model-len", context, *more]
        # Its KV has the model's dtype, and has to hold as many tokens as the others'.
        kv_gib = args.kv_gib * (2 if dtype == "float32" else 1)
        # left alone it keeps one processor for itself
        threads = {"VLLM_CPU_OMP_THREADS_BIND": f"0-{os.cpu_count() - 1}", "VLLM_CPU_KVCACHE_SPACE": str(kv_gib)}
        # as its guide for CPUs recommends
        allocator = {"LD_PRELOAD": ctypes.util.find_library("tcmalloc_minimal") or ""}
        return peer([*serve, "--host", "127.0.0.1"], threads | allocator | OFFLINE)

    return command


def llama(weights, *more):
    def command(args):
        # Its defaults, but for as many slots as there are users. They share one cache, as its own four do.
        users = max([4, *(case.plan[-1] for case in args.cases if isinstance(case, Case))])
        size = ["-c", 16 * kv_blocks(args), "-np", users, "--kv-unified", "-t", os.cpu_count()]
        path = args.model if weights == "file" else as_gguf(args.cache, args.model, weights)
        # the repacked Q4_1 path dies at an AMX instruction on some virtual machines
        repack = ["--no-repack"] if weights == "file" else []
        return peer([args.cache / "llama" / "llama-server", "-m", path, *size, *repack, *more], {})

    return command


def openvino(weights, *more):
    def command(args):
        script = [args.cache / "openvino" / "bin" / "python", pathlib.Path(__file__).with_name("openvino_server.py")]
        return peer([*script, as_openvino(args.cache, args.model, weights), "--kv-gib", args.kv_gib, *more], OFFLINE)

    return command


SERVERS = {
    "ours-bf16": ours("bf16", *PAIR),
    "ours-file": ours("file", *PAIR),
    "ours-bf16-split": ours("bf16", *PAIR, "--route", "split"),
    **{f"ours-{weights}-whole": ours(weights, *WHOLE) for weights in GGUF_TYPES},
    "vllm-bf16": vllm("bfloat16"),
    "vllm-f32": vllm("float32"),  # the faster one where no instruction multiplies bfloat16
    **{f"llama.cpp-{weights}": llama(weights) for weights in (*GGUF_TYPES, "f16", "file")},
    **{f"llama.cpp-{weights}-no-fa": llama(weights, "--flash-attn", "off") for weights in (*GGUF_TYPES, "f16")},
    **{f"openvino-{weights}": openvino(weights) for weights in OPENVINO_FORMATS},
    # Where it would compute in bfloat16, this has it quantise activations instead.
    **{f"openvino-{weights}-f32": openvino(weights, "--precision", "f32") for weights in ("int8", "int4")},
}
LIBRARIES = {"transformers-bf16": "bfloat16", "transformers-f32": "float32"}
# Ours, then the peers whose weights have as many bits, or are not quantised either.
FORMATS = {
    "bf16": ["ours-bf16-whole", "vllm-bf16", "vllm-f32", "llama.cpp-bf16", "llama.cpp-f16", "openvino-fp16"],
    "Q8_0": ["ours-q8_0-whole", "llama.cpp-q8_0", "openvino-int8", "openvino-int8-f32"],
    "Q4_K_M": ["ours-q4_k_m-whole", "llama.cpp-q4_k_m", "openvino-int4", "openvino-int4-f32"],
    "IQ4_XS": ["ours-iq4_xs-whole", "llama.cpp-iq4_xs"],
}
for names in FORMATS.values():
    names.extend([f"{name}-no-fa" for name in names if name.startswith("llama.cpp")])
for ik_name, (ik_weights, _) in ik_llama.SETTINGS.items():
    FORMATS[ik_weights.upper() if ik_weights in QUANTISED else "bf16"].append(ik_name)


class Peer(typing.NamedTuple):
    url: str
    process: Process

    def log(self, _name: str) -> str:
        return self.process.log()


@contextlib.contextmanager
def peer(command: list, env: dict) -> typing.Iterator[Peer]:
    """Another system's server, once it answers."""
    port = reserve_port()
    with Process([*command, "--port", port], os.environ | env) as process:
        url = f"http://127.0.0.1:{port}"
        wait_for("an answer", lambda: answers(url), [process], READY_S)
        yield Peer(url, process)


def answers(url: str) -> bool:
    """Whether it answers a prompt: some listen long before they can."""
    try:
        complete(url, [1000, 1001], 60)
    except (client.ApiError, OSError, LookupError):
        return False
    return True


class Server:
    """A server that has been warmed up. It runs until `stack` ends."""

    def __init__(self, args, start, stack):
        self.args, self.scratch = args, pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        with contextlib.ExitStack() as starting:
            self.running = starting.enter_context(start(args))
            self.url = self.running.url
            for case in WARM_UP:
                self.ask(case, 0)
            stack.enter_context(starting.pop_all())

    def ask(self, case, seed):
        if isinstance(case, (Turn, Attention)):
            return case.measure(self.url, seed)
        millload, plan, out = self.args.bin / "millload", self.scratch / "plan", self.scratch / "result"
        run([millload, "plan", "-o", plan, *case.plan, "--seed", seed])
        # one of them closes connections without a word
        run([millload, "run", plan, "--url", self.url, "--quiet", "--allow-lag", "--fresh-connections", "-o", out])
        result = json.loads((out / "result.json").read_text())
        if result["ok"] != result["counted"]:
            raise RuntimeError(f"{result['counted'] - result['ok']} of {result['counted']} failed: {result['errors']}")
        return case.rows(result)


class Library:
    """transformers, in a new process for each case."""

    def __init__(self, args, name):
        script = pathlib.Path(__file__).with_name("in_transformers.py")
        self.command = [args.cache / "vllm" / "bin" / "python", script, as_directory(args.cache, args.model), LIBRARIES[name]]

    def ask(self, case, _seed):
        return case.rows(json.loads(run([*self.command, *case.batch]))) if case.batch else {}


class IkLlama:
    """ik_llama.cpp, in a new process for each case."""

    def __init__(self, args: argparse.Namespace, name: str) -> None:
        if not args.ik_bench:
            raise FileNotFoundError("--ik-bench is not given")
        weights, flags = ik_llama.SETTINGS[name]
        self.command = [args.ik_bench, "-m", as_gguf(args.cache, args.model, weights), *flags]

    def ask(self, case: Case, _seed: int) -> dict[str, float]:
        if not case.batch:
            return {}
        prompt, output, users, _ = case.batch
        return case.rows(ik_llama.measure(self.command, prompt, output, users))


def run(words):
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{words[0]} {words[1]}: {done.stdout[-500:]}{done.stderr[-1500:]}")
    return done.stdout


def leave_out(name, error, left_out):
    left_out[name] = str(error)
    print(f"{name} is left out: {error}", file=sys.stderr, flush=True)


def run_servers(args, names, rounds, figures, left_out):
    """Starts these servers, and asks them every case by turns in each of the rounds. One that fails is left out from then on."""
    with contextlib.ExitStack() as stack:
        servers = []
        for name in names:
            try:
                if name in SERVERS:
                    server = Server(args, SERVERS[name], stack)
                else:
                    server = Library(args, name) if name in LIBRARIES else IkLlama(args, name)
                servers.append((name, server))
            except FAILURES as error:
                leave_out(name, error, left_out)
        for number, (index, case), (name, server) in itertools.product(rounds, enumerate(args.cases), servers):
            if name in left_out:
                continue
            try:
                rows = server.ask(case, 100 * number + index + 1)
            except FAILURES as error:
                leave_out(name, error, left_out)
                continue
            for what, value in rows.items():
                figures.setdefault(what, {}).setdefault(name, []).append(value)
                print(f"  {name}: {what}: {value:.4g}", file=sys.stderr, flush=True)


def arguments():
    parser = argparse.ArgumentParser()
    parser.add_argument("--bin", type=pathlib.Path, required=True)
    parser.add_argument("--model", type=pathlib.Path, required=True)
    parser.add_argument("--cache", type=pathlib.Path, required=True)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--together", action="store_true")
    parser.add_argument("--short", action="store_true")
    servers = ",".join(itertools.chain(*FORMATS.values()))
    parser.add_argument("--servers", default=servers, help=f"of {', '.join([*SERVERS, *LIBRARIES, *ik_llama.SETTINGS])}")
    parser.add_argument("--cases", default="prefill-512,decode-1,decode-8,turn", help=f"of {', '.join(CASES)}")
    parser.add_argument("--beside")
    parser.add_argument("--kv-gib", type=int, default=2)
    parser.add_argument("--ik-bench", type=pathlib.Path)
    args = parser.parse_args()
    args.cases, args.servers = args.cases.split(","), args.servers.split(",")
    unknown = {*args.servers} - {*SERVERS, *LIBRARIES, *ik_llama.SETTINGS} | {*args.cases} - {*CASES} | {args.beside} - {None, *args.servers}
    if unknown:
        parser.error(f"not among the servers or cases: {', '.join(sorted(unknown))}")
    args.cases = [(SHORT_CASES if args.short else CASES)[case] for case in args.cases]
    return args


def spread(values):
    return f"{statistics.median(values):.4g} ({min(values):.4g}..{max(values):.4g})" if values else ""


def print_table(figures, beside):
    print(f"| what | whose | median (min..max) | rounds | ratio to {beside or 'none'} |\n|---|---|---:|---:|---:|")
    for what, by_server in figures.items():
        for name, values in by_server.items():
            ratios = [own / other for own, other in zip(values, by_server.get(beside, [])) if name != beside]
            print(f"| {what} | {name} | {spread(values)} | {len(values)} | {spread(ratios)} |")


def print_speedups(figures):
    print("\n| format | what | Millrace | best peer | its figure | speedup |\n|---|---|---:|---|---:|---:|")
    for (weights, (own, *peers)), (what, by_server) in itertools.product(FORMATS.items(), figures.items()):
        peers = [name for name in peers if name in by_server]
        if own in by_server and peers:
            power = -1 if what.endswith("ms") else 1
            best = max(peers, key=lambda name: statistics.median(by_server[name]) ** power)
            ratios = [(ours / theirs) ** power for ours, theirs in zip(by_server[own], by_server[best])]
            print(f"| {weights} | {what} | {spread(by_server[own])} | {best} | {spread(by_server[best])} | {spread(ratios)} |")


def main():
    # Else the servers would go on by themselves.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    args = arguments()
    figures, left_out = {}, {}
    one_by_one = [([name], [number]) for number in range(args.rounds) for name in args.servers]
    for names, rounds in [(args.servers, range(args.rounds))] if args.together else one_by_one:
        names = [name for name in names if name not in left_out]
        print(f"round {rounds[0] + 1} of {args.rounds}: {', '.join(names)}", file=sys.stderr, flush=True)
        run_servers(args, names, rounds, figures, left_out)
    print_table(figures, args.beside)
    print_speedups(figures)
    for name, why in left_out.items():
        print(f"\n{name} was left out: {why.splitlines()[0]}")


if __name__ == "__main__":
    main()
