"""Simulated throughput and cache use with N recorded agent sessions open, from half to twice what the KV pools hold.

Four nodes run Llama 70B on four H100s each, behind three gateways. A cell is an arm and an N. Simulations are
deterministic and cached by program, so an interrupted benchmark resumes. The method is in docs/benchmarks.md.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import math
import re
import shlex
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import line_plots
import session_traces
from rounds import argument_parser, head, row
from sizing_search import cpu_s, digest

GPUS = 16
CLUSTER = "--model llama-70b --tensor-parallel-size 4 --block-tokens 256 --gateways 3 --slo ttft=10s,tpot=40ms"
ELASTIC = "--prefill 2 --decode 2"
# The SLO then only scores a run.
NOT_TOLD = "--set slo.ttft_ms=0 --set slo.tpot_ms=0"
OPEN = [29, 40, 52, 64, 87, 116]
# A run has at least so many sessions for each open one, so that all users are busy for about a session's life.
SESSIONS_PER_USER = 1.5
# Under an SLO, each user beyond those that fit gives a session up every few minutes, and takes the next.
FITTING_USERS = 48
REFUSED_PER_USER = 6
# A longer pause ends after the steady state, and simulating its idle hours would double the time of a run.
RECORDED_PAUSE_MAX_S = 3600
# A line of the simulator's table of nodes; the groups are its prefill tokens and the GB of KV that it sent.
NODE_LINE = re.compile(r"^(?:prefill|decode)-\d+ +\S+ % +\d+ +(\d+) +\d+ +(\S+)", re.MULTILINE)


@dataclass(frozen=True)
class Arm:
    legend: str
    flags: str
    pause_max_s: float = 60


ARMS = {
    "capped": Arm("Default", f"{ELASTIC} {NOT_TOLD}"),
    "recorded": Arm("Recorded pauses", f"{ELASTIC} {NOT_TOLD}", RECORDED_PAUSE_MAX_S),
    "disk": Arm("With disks", f"{ELASTIC} {NOT_TOLD} --kv-disk-size 30TB"),
    "slo": Arm("Told the SLO", ELASTIC),
    "reference": Arm("--route cache", f"--decode 4 --route cache {NOT_TOLD}"),
}


@dataclass(frozen=True)
class Cell:
    arm: str
    users: int


@dataclass(frozen=True)
class Run:
    """A cell's `result.json`, and the totals of its nodes."""

    cell: Cell
    result: dict[str, Any]
    prefill_tokens: int
    sent_bytes: float

    @staticmethod
    def read(cell: Cell, folder: Path) -> Run:
        result = json.loads((folder / "result.json").read_text())
        if not result.get("sessions", {}).get("steady"):
            sys.exit(f"{folder} has no steady state of sessions; millload 0.4.0 and older do not report it")
        nodes = NODE_LINE.findall((folder / "report.txt").read_text())
        return Run(cell, result, sum(int(tokens) for tokens, _ in nodes), sum(float(gb) for _, gb in nodes) * 1e9)

    def turns_per_s(self) -> float:
        return float(self.result["sessions"]["steady"]["turns_per_s"])

    def output_tokens_per_gpu_s(self) -> float:
        return float(self.result["sessions"]["steady"]["output_tokens_per_s"] / GPUS)

    def user_tokens_per_s(self) -> float:
        return float(self.result["sessions"]["user_tokens_per_s_p90"] or 0)

    def computed_ratio(self) -> float:
        """By the nodes' count, which unlike the responses' includes what they computed again after a preemption."""
        return float(self.prefill_tokens / max(1, self.result["sessions"]["unbounded_computed_tokens"]))

    def attainment(self) -> float:
        return float(self.result["served"]["attainment"])


class Benchmark:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.millload = args.bin / "millload"
        self.sessions = session_traces.read(args.traces, args.half)

    def session_count(self, cell: Cell) -> int:
        refused = REFUSED_PER_USER * max(0, cell.users - FITTING_USERS) if cell.arm == "slo" else 0
        served = max(len(self.sessions), math.ceil(SESSIONS_PER_USER * cell.users))
        return int(self.args.sessions or served + refused)

    def run(self, cell: Cell) -> Run | None:
        """`None` if the cell is not cached and may not be run."""
        arm = ARMS[cell.arm]
        trace = session_traces.text(self.sessions, self.session_count(cell), arm.pause_max_s)
        flags = [*f"{CLUSTER} {arm.flags} --max-concurrency {cell.users}".split(), *shlex.split(self.args.flags)]
        key = hashlib.sha256(repr((trace, flags)).encode()).hexdigest()[:8]
        folder = self.args.out / digest(self.millload) / f"{self.args.half}-{cell.arm}-{cell.users}-{key}"
        # It is written last, so a cell that has it is complete.
        report = folder / "report.txt"
        if not report.exists():
            if self.args.cached:
                return None
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "trace.jsonl").write_text(trace)
            words = list(map(str, [self.millload, "simulate", folder / "trace.jsonl", *flags, "--out", folder]))
            done = subprocess.run(words, capture_output=True, text=True, check=False)
            if done.returncode:
                sys.exit(f"{shlex.join(words)} exited with {done.returncode}:\n{done.stderr}")
            (folder / "requests.jsonl").unlink()
            (folder / "report.tmp").write_text(done.stdout)
            (folder / "report.tmp").replace(report)
            print(f"{cell.arm}, {cell.users} open: {folder}", file=sys.stderr, flush=True)
        return Run.read(cell, folder)

    def describe(self, runs: list[Run]) -> None:
        own = len(self.sessions)
        turns = [turn for session in self.sessions for turn in session]
        mean = sum(turn.input_length for turn in turns) / len(turns)
        print(f"Simulated. The {self.args.half} half has {own} sessions, with a mean prompt of {mean:,.0f} tokens.")
        if any(self.session_count(run.cell) > own for run in runs):
            print(f"Runs of over {own} sessions repeat some of them with new block hashes.")


def table(runs: list[Run]) -> None:
    rates = ["Turns/s", "Of the arm's best", "Output tokens/s per GPU", "Tokens/s per user, p90"]
    tokens = ["Million tokens computed", "/ unbounded cache", "TB sent"]
    sessions = ["Sessions offered, begun, finished", "First TTFT, s: median, p90, max"]
    head("Arm", "Open", *rates, *tokens, "Within the SLO: all turns, served ones", *sessions)
    for run in runs:
        best = max(other.turns_per_s() for other in runs if other.cell.arm == run.cell.arm)
        figures = run.result["sessions"]
        served = run.result["served"]
        waits = figures["first_turn_ttft_ms"]
        row(
            run.cell.arm,
            run.cell.users,
            f"{run.turns_per_s():.2f}",
            f"{run.turns_per_s() / best:.2f}" if best else "-",
            f"{run.output_tokens_per_gpu_s():.1f}",
            f"{run.user_tokens_per_s():.1f}",
            f"{run.prefill_tokens / 1e6:.1f}",
            f"{run.computed_ratio():.2f}",
            f"{run.sent_bytes / 1e12:.1f}",
            f"{run.attainment():.1%}, {run.attainment() * served['requests'] / max(1, served['completed']):.1%}",
            ", ".join(str(figures[count]) for count in ("offered", "begun", "finished")),
            ", ".join(f"{waits[name] / 1e3:.1f}" for name in ("p50", "p90", "max")) if waits else "-",
        )


def plot(runs: list[Run], half: str) -> str:
    def panel(title: str, x_label: str, point: Callable[[Run], tuple[float, float]]) -> line_plots.Panel:
        lines: dict[str, list[tuple[float, float]]] = {}
        for run in runs:
            lines.setdefault(ARMS[run.cell.arm].legend, []).append(point(run))
        return line_plots.Panel(title, x_label, lines)

    def by_users(title: str, figure: Callable[[Run], float]) -> line_plots.Panel:
        return panel(title, "Open sessions", lambda run: (run.cell.users, figure(run)))

    panels = [
        by_users("Turns a second", Run.turns_per_s),
        by_users("Tokens computed / an unbounded cache's", Run.computed_ratio),
        by_users("Turns within the SLO, %", lambda run: 100 * run.attainment()),
        panel(
            "Output tokens/s per GPU",
            "Tokens/s per user, p90",
            lambda run: (run.user_tokens_per_s(), run.output_tokens_per_gpu_s()),
        ),
    ]
    return line_plots.svg(f"Simulated: Claude Code sessions ({half} half), Llama 70B on {GPUS} H100s", panels)


def arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--traces", type=Path, required=True, help=f"folder of {session_traces.SOURCE}")
    add("--out", type=Path, required=True, help="folder for each cell's report, and for sessions.svg")
    add("--half", choices=session_traces.HALVES, default="held-out", help="the sessions to use")
    add("--arms", nargs="+", choices=ARMS, default=list(ARMS), help="`recorded` caps pauses at 1 h, the others at 60 s")
    add("--open", nargs="+", type=int, default=OPEN, metavar="N", help="sessions that are open at a time")
    add("--sessions", type=int, help=f"of each run; by default the half's, and at least {SESSIONS_PER_USER} N")
    add("--flags", default="", help="more flags for `millload simulate`, such as --flags=--no-session-ids")
    add("--jobs", type=int, default=1, help="simulations that run at a time")
    add("--cached", action="store_true", help="make no new run; show the cells that this program has finished")
    args = parser.parse_args()
    if min(*args.open, args.jobs) < 1:
        parser.error("--open and --jobs must be at least 1")
    if args.sessions is not None and args.sessions <= max(args.open):
        parser.error("--sessions must exceed --open, or the users are never all busy for long")
    return args


def main() -> None:
    args = arguments()
    benchmark = Benchmark(args)
    cells = [Cell(arm, users) for arm in ARMS if arm in args.arms for users in sorted(set(args.open))]
    with ThreadPoolExecutor(args.jobs) as pool:
        runs = [run for run in pool.map(benchmark.run, cells) if run]
    if not runs:
        sys.exit(f"{args.out} has none of these cells for {benchmark.millload}")
    benchmark.describe(runs)
    table(runs)
    (args.out / "sessions.svg").write_text(plot(runs, args.half))
    print(f"\nWrote {args.out / 'sessions.svg'}. New runs took {cpu_s():.0f} s of CPU.")


if __name__ == "__main__":
    main()
