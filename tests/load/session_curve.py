"""The load `curve` of the sessions benchmark: recorded sessions of 20 turns, from half to twice what the pools hold.

Four nodes run Llama 70B on four H100s each, behind three gateways. It has its own arms, table and plot.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import line_plots
from rounds import head, row
from session_loads import NOT_TOLD
from session_tables import NODE_LINE

GPUS = 16
CLUSTER = "--model llama-70b --tensor-parallel-size 4 --block-tokens 256 --gateways 3 --slo ttft=10s,tpot=40ms"
ELASTIC = "--prefill 2 --decode 2"
OPEN = [29, 40, 52, 64, 87, 116]
# A run has at least so many sessions for each open one, so that all users are busy for about a session's life.
SESSIONS_PER_USER = 1.5
# Under an SLO, each user beyond those that fit gives a session up every few minutes, and takes the next.
FITTING_USERS = 48
REFUSED_PER_USER = 6
# A longer pause ends after the steady state, and simulating its idle hours would double the time of a run.
RECORDED_PAUSE_MAX_S = 3600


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

    def session_count(self, recorded: int) -> int:
        refused = REFUSED_PER_USER * max(0, self.users - FITTING_USERS) if self.arm == "slo" else 0
        return max(recorded, math.ceil(SESSIONS_PER_USER * self.users)) + refused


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
        return Run(cell, result, sum(int(tokens) for _, tokens, _ in nodes), sum(float(gb) for _, _, gb in nodes) * 1e9)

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
