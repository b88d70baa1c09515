"""Goodput of Millrace and vLLM: the highest request rate at which 90% of a trace's requests meet their SLO.

Every server gets all processors and the same KV memory in total. A point sends the first rows of a trace with Poisson
arrivals, starting from a cache without them; at one rate all servers get the same requests at the same times. Rates
double or halve until the limit is bracketed, and are then bisected down to a factor of 2^(1/4).

With several rounds the servers take turns, and those that wait stay up. Later rounds have only the best step size
of each kind of server, and search from its last goodput. The figure is the median round.

On a virtual machine, a point during which the host took processor time away is measured again, whatever its result.

OUT gets millload's results of each point. points.json, goodput.md and goodput.svg are written there too.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import pathlib
import re
import signal
import subprocess
import sys
import time
from typing import Any, NamedTuple

from engines import FAILURES, PAIR, WHOLE, Server, answers, ours, run, vllm
from install import plotting_python

# The SLO of routing.sh, which replays the same traces.
SLO = "ttft=2s,tpot=200ms"
ATTAINMENT = 0.9
# Rate number n is 2 ** (n / RATES_PER_DOUBLING) requests a second.
RATES_PER_DOUBLING = 4
POINTS_MAX = 10
STEP_TOKENS = (32, 64, 128, 256, 512, 2048)
OUTPUT_TOKENS_MAX = 64
# No answer of OUTPUT_TOKENS_MAX that takes longer meets the default SLO. It bounds the time of an overloaded point.
TIMEOUT_S = 15
# A point counts if the host took at most this share of the processors' time, or else at its last try.
STEAL_MAX = 0.03
TRIES_MAX = 12


class Trace(NamedTuple):
    file: str
    # Tokens sent for each 512 of the trace: the most with which its longest prompt has under 4,096.
    block_tokens: int
    # Every server is measured at this rate first, so stalls are compared there.
    first_rate: int
    # Of --seconds: a trace with high rates has enough requests sooner.
    duration: float


TRACES = {
    "agent": Trace("generated_agent_sessions.jsonl", 32, 3 * RATES_PER_DOUBLING, 0.5),
    "conversation": Trace("mooncake_conversation_head.jsonl", 16, RATES_PER_DOUBLING, 1.0),
}


def vllm_with(step_tokens: int, dtype: str) -> Any:
    """Its default block of 128 tokens would lose prefix hits. Its KV offloading refuses to start on a CPU."""
    quiet = ["--disable-log-stats", "--disable-uvicorn-access-log"]
    step = ["--max-num-batched-tokens", step_tokens, "--max-num-seqs", min(step_tokens, 64)]
    return vllm(dtype, "--block-size", 32, *step, *quiet)


def servers(dtype: str) -> dict[str, Any]:
    """Each kind of server with each step size, as KIND-TOKENS or KIND-slo."""

    def kinds(*step: Any) -> dict[str, Any]:
        return {
            "disaggregated": ours("bf16", *PAIR, *step, sharing=2),
            "always-split": ours("bf16", *PAIR, *step, "--route", "split", sharing=2),
            "aggregated": ours("bf16", *WHOLE, *step),
        }

    steps = {tokens: kinds("--step-tokens", tokens) | {"vllm": vllm_with(tokens, dtype)} for tokens in STEP_TOKENS}
    sized = [*steps.items(), ("slo", kinds())]
    return {f"{kind}-{step}": start for step, starts in sized for kind, start in starts.items()}


def tpot_ms(slo: str) -> int | None:
    found = re.search(r"tpot=([\d.]+)(ms|s)\b", slo)
    return round(float(found[1]) * (1 if found[2] == "ms" else 1000)) if found else None


def start(args: argparse.Namespace, name: str, stack: contextlib.ExitStack) -> Any:
    print(f"starting {name}", file=sys.stderr, flush=True)
    server = Server(args, servers(args.vllm_dtype)[name], stack)
    if name.endswith("-slo"):
        server.running.millctl(f"config set slo.tpot_ms={tpot_ms(args.slo)}")
    return server


class Point(NamedTuple):
    server: str
    trace: str
    round: int
    number: int
    rate: float
    requests: int
    good: int
    errors: int
    stall_ms: float
    steal: float

    def passed(self) -> bool:
        return self.good >= ATTAINMENT * self.requests


class Curve(NamedTuple):
    """The points of one server on one trace in one round, in the order in which they were measured."""

    first_rate: int
    # Between rates, until the limit is bracketed.
    stride: int
    points: list[Point]

    def best(self) -> Point | None:
        return max((point for point in self.points if point.passed()), key=lambda point: point.rate, default=None)

    def failed(self) -> Point | None:
        return min((point for point in self.points if not point.passed()), key=lambda point: point.rate, default=None)

    def merit(self) -> tuple[float, float]:
        """Goodput, and for ties the share within the SLO at the next rate."""
        best, failed = self.best(), self.failed()
        return best.rate if best else 0.0, failed.good / failed.requests if failed else 1.0

    def next_round(self) -> Curve:
        return Curve((self.best() or self.points[-1]).number, 1, [])

    def next_rate(self) -> int | None:
        best, failed = self.best(), self.failed()
        if len(self.points) == POINTS_MAX:
            return None
        if best and failed:
            return (best.number + failed.number) // 2 if failed.number - best.number > 1 else None
        if failed:
            return failed.number - self.stride
        return best.number + self.stride if best else self.first_rate


# The rounds of each trace and server.
Curves = dict[tuple[str, str], list[Curve]]


def longest_gap_ms(record: dict[str, Any]) -> float:
    """A stream that was cut off counts with its last silence too."""
    cut_off = record["outcome"] != "ok" and record["chunks"] > 0
    return max(record["gap_max_us"] / 1e3, (record["end_ns"] - record["last_ns"]) / 1e6 if cut_off else 0.0)


def processor_ticks() -> tuple[int, int]:
    """Those that the host took away since boot, and all."""
    ticks = [int(word) for word in pathlib.Path("/proc/stat").read_text().split()[1:9]]
    return ticks[-1], sum(ticks)


def measure(args: argparse.Namespace, url: str, curve: tuple[str, str], round_: int, number: int, tried: int) -> Point:
    name, server = curve
    trace, rate = TRACES[name], 2 ** (number / RATES_PER_DOUBLING)
    out = args.out / f"{server}-{name}-{rate:.2f}{f'-round-{round_ + 1}' if round_ else ''}"
    out.mkdir(parents=True, exist_ok=True)
    millload, plan = args.bin / "millload", out / "plan.jsonl"
    rows = ["--requests", max(2, round(rate * args.seconds * trace.duration)), "--arrivals", "poisson"]
    sizes = ["--block-tokens", trace.block_tokens, "--output-max", OUTPUT_TOKENS_MAX]
    # Another vocabulary gives other tokens and the same arrivals.
    tokens = ["--vocabulary", f"{1000 + 100 * (round_ * TRIES_MAX + tried) + number}..30000"]
    run([millload, "plan", "-o", plan, "trace", args.traces / trace.file, *rows, *sizes, *tokens])
    # The rate of a few random arrivals is far from their mean rate, so their span is set exactly.
    due_s = [json.loads(line)["due_ns"] / 1e9 for line in plan.read_text().splitlines()[1:]]
    speed = (due_s[-1] - due_s[0]) * rate / (len(due_s) - 1)
    limits = ["--slo", args.slo, "--timeout", args.timeout, "--allow-lag", "--fresh-connections"]
    before = processor_ticks()
    run([millload, "run", plan, "--url", url, "--speed", speed, *limits, "--quiet", "-o", out])
    stolen, ticks = (now - then for now, then in zip(processor_ticks(), before))
    result = json.loads((out / "result.json").read_text())
    good = sum(goodput["good"] for goodput in result["goodput"])
    stall_ms = max(longest_gap_ms(json.loads(line)) for line in (out / "requests.jsonl").read_text().splitlines())
    counted, steal = result["counted"], round(stolen / max(ticks, 1), 3)
    return Point(server, name, round_, number, rate, counted, good, counted - result["ok"], stall_ms, steal)


def summary(curves: Curves) -> list[dict[str, Any]]:
    rows = []
    for (trace, server), all_rounds in sorted(curves.items(), key=lambda item: item[0][0]):
        if rounds := [curve for curve in all_rounds if curve.points]:
            median = sorted(rounds, key=Curve.merit)[(len(rounds) - 1) // 2]
            best, failed = median.best(), median.failed()
            limit = {"best": best and best._asdict(), "failed": failed and failed._asdict()}
            points = [point._asdict() for curve in rounds for point in curve.points]
            rows.append(
                {"trace": trace, "server": server, **limit, "points": points, "rounds": [c.merit()[0] for c in rounds]}
            )
    return rows


def table(rows: list[dict[str, Any]]) -> str:
    def rate(point: dict[str, Any] | None) -> str:
        return f"{point['rate']:.2f} ({point['good']} of {point['requests']})" if point else "–"

    lines = [
        "| Trace | Server | Goodput/s (in SLO) | Next rate | Longest stall at goodput, ms | At first rate | Rounds |",
        "|---|---|---:|---:|---:|---:|---|",
    ]
    for row in rows:
        best, first = row["best"], row["points"][0]
        stalls = [f"{best['stall_ms']:.0f}" if best else "–", f"{first['stall_ms']:.0f} ({first['rate']:g}/s)"]
        rounds = ", ".join(f"{goodput:.2f}" for goodput in row["rounds"])
        if disturbed := sum(point["steal"] > STEAL_MAX for point in row["points"]):
            rounds += f"; the host took processor time from {disturbed} points"
        lines.append(
            f"| {' | '.join([row['trace'], row['server'], rate(best), rate(row['failed']), *stalls, rounds])} |"
        )
    return "\n".join(lines) + "\n"


def save(args: argparse.Namespace, curves: Curves) -> None:
    rows = summary(curves)
    about = {"slo": args.slo, "attainment": ATTAINMENT, "curves": rows}
    (args.out / "points.json").write_text(json.dumps(about, indent=1) + "\n")
    (args.out / "goodput.md").write_text(table(rows))


def search(args: argparse.Namespace, curves: Curves, server: Any, name: str, end: float) -> None:
    """One server's round, until `end`, which its traces share. A curve's first point is measured in any case."""
    for index, trace in enumerate(args.names):
        durations = [TRACES[later].duration for later in args.names[index:]]
        curve_end = time.monotonic() + (end - time.monotonic()) * durations[0] / sum(durations)
        rounds = curves.setdefault((trace, name), [])
        curve = rounds[-1].next_round() if rounds else Curve(TRACES[trace].first_rate, RATES_PER_DOUBLING, [])
        rounds.append(curve)
        while (number := curve.next_rate()) is not None:
            if curve.points and time.monotonic() + args.seconds * durations[0] > curve_end:
                break
            for tried in range(TRIES_MAX):
                point = measure(args, server.url, (trace, name), len(rounds) - 1, number, tried)
                print(f"  {point}", file=sys.stderr, flush=True)
                # The answer waits behind what is left of an overloaded point.
                if not answers(server.url):
                    raise RuntimeError(f"stopped answering:\n{server.running.log('')[-2000:]}")
                if point.steal <= STEAL_MAX or time.monotonic() > curve_end:
                    break
            curve.points.append(point)
            save(args, curves)


def kind_of(name: str) -> str:
    return name.rpartition("-")[0]


def best_of_kinds(args: argparse.Namespace, curves: Curves, names: list[str]) -> list[str]:
    """The servers whose first round was the best of their kind on some trace."""
    best = set()
    for trace in args.names:
        ranked = sorted((curves[trace, name][0].merit(), name) for name in names)
        best |= {*{kind_of(name): name for _, name in ranked}.values()}
    return [name for name in names if name in best]


def run_rounds(args: argparse.Namespace, curves: Curves) -> list[str]:
    """Gives the servers that failed."""
    end, failed = time.monotonic() + 60 * args.minutes, []
    turns = len(args.servers) + (args.rounds - 1) * len({kind_of(name) for name in args.servers})
    with contextlib.ExitStack() as everything:
        stacks = {name: everything.enter_context(contextlib.ExitStack()) for name in args.servers}
        running: dict[str, Any] = {}
        for round_ in range(args.rounds):
            for name in list(running) if round_ else args.servers:
                try:
                    running[name] = running.get(name) or start(args, name, stacks[name])
                    search(
                        args, curves, running[name], name, time.monotonic() + (end - time.monotonic()) / max(turns, 1)
                    )
                except FAILURES as error:
                    failed.append(name)
                    running.pop(name, None)
                    print(f"{name} failed: {error}", file=sys.stderr, flush=True)
                turns -= 1
                kept = best_of_kinds(args, curves, list(running)) if args.rounds > 1 else []
                running = {name: running[name] for name in kept}
                for other in stacks.keys() - running.keys():
                    stacks[other].close()
    return failed


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("bin", "model", "cache", "traces", "out"):
        parser.add_argument(f"--{name}", type=pathlib.Path, required=True)
    default = "vllm-64,vllm-128,vllm-256,disaggregated-128,always-split-256,aggregated-slo"
    parser.add_argument(
        "--servers", default=default, help="KIND-N computes at most N tokens in a step; KIND-slo sizes steps"
    )
    parser.add_argument("--only", choices=TRACES, help="one of the traces")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--vllm-dtype", default="bfloat16", help="float32 is faster on AVX2")
    parser.add_argument("--slo", default=SLO)
    parser.add_argument("--timeout", type=int, default=TIMEOUT_S, help="seconds for a request; raise it with the SLO")
    parser.add_argument("--seconds", type=float, default=120, help="of a point; half of it on the agent trace")
    parser.add_argument("--minutes", type=float, default=180, help="for all servers; searches end early to keep it")
    parser.add_argument("--kv-gib", type=int, default=2)
    args = parser.parse_args()
    args.servers = args.servers.split(",")
    if unknown := {*args.servers} - {*servers(args.vllm_dtype)}:
        parser.error(f"no server {', '.join(sorted(unknown))}; there are {', '.join(servers(args.vllm_dtype))}")
    if any(name.endswith("-slo") for name in args.servers) and not tpot_ms(args.slo):
        parser.error("KIND-slo needs a tpot of at least 1ms in --slo")
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    args.names = [args.only] if args.only else list(TRACES)
    for trace in (TRACES[name] for name in args.names):
        if not (args.traces / trace.file).is_file():
            parser.error(f"no {trace.file} in {args.traces}")
    return args


def main() -> None:
    # Without this the servers would outlive it.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    args = arguments()
    plot = [plotting_python(args.cache), pathlib.Path(__file__).with_name("goodput_plot.py")]
    curves: Curves = {}
    try:
        failed = run_rounds(args, curves)
    finally:
        if summary(curves):
            subprocess.run([*plot, args.out / "points.json", args.out / "goodput.svg"], check=True)
    print(f"SLO {args.slo}, met by {ATTAINMENT:.0%} of requests; results are in {args.out}\n\n{table(summary(curves))}")
    if failed:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()
