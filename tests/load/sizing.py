"""Simulated goodput per GPU of the default cluster against the best static layout, with an SLO and without one.

A cell is a model, a load and the limit that is tight, such as 70b-agent-tpot; with `none` it has no SLO. Simulations
are deterministic and cached by program, so an interrupted benchmark resumes. Runs are doubled until their result has
settled. The method is in README.md beside this file.
"""

from __future__ import annotations

import argparse
import fnmatch
import itertools
import json
import re
import shlex
import statistics
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from rounds import head, row
from sizing_search import Case, Found, Program, Run, Series, best, cpu_s, misses
from sizing_traces import whole_laps

NODES = 8
# Model: tensor-parallel size, and by how much its SLOs are looser than those below.
MODELS = {"8b": (1, 1), "70b": (4, 2)}
# Load: its tight TTFT in ms, about twice what its 90th percentile prompt takes alone.
TIGHT_TTFT_MS = {"agent": 300, "conversation": 2000, "summarisation": 300, "shifting": 600, "bursty": 300}
TIGHT_TTFT_MS.update(sessions=5000, code=300, swing=300)
TIGHT_TPOT_MS = 15
# The limit that is not the tight one is this many times looser.
LOOSE = 4
# Cell: the requests/s per GPU at which a search starts, and the static layouts that are likely to win, best first.
LIKELY = {
    "8b-agent-tpot": (3.0, "pinned-1 pinned-2 aggregated-256"),
    "8b-conversation-tpot": (1.15, "pinned-1 pinned-2 aggregated"),
    "8b-summarisation-tpot": (8.7, "pinned-3 pinned-4 split-4"),
    "8b-shifting-tpot": (4.4, "pinned-3 aggregated split-4"),
    "8b-bursty-tpot": (15.5, "pinned-3 pinned-4 aggregated"),
    "70b-agent-tpot": (0.67, "pinned-3 split-3 split-2"),
    "70b-conversation-tpot": (0.2, "pinned-4 pinned-5 split-5"),
    "70b-summarisation-tpot": (1.05, "pinned-5 pinned-4 split-5"),
    "70b-shifting-tpot": (0.46, "split-5 pinned-5 pinned-4"),
    "70b-bursty-tpot": (1.86, "split-5 pinned-5 pinned-4"),
    "8b-agent-ttft": (5.7, "aggregated pinned-2 pinned-1"),
    "8b-conversation-ttft": (1.7, "aggregated pinned-1 pinned-2"),
    "8b-summarisation-ttft": (13.1, "aggregated pinned-2 pinned-1"),
    "8b-shifting-ttft": (8.5, "aggregated pinned-2 pinned-1"),
    "8b-bursty-ttft": (22.7, "aggregated pinned-2 pinned-1"),
    "70b-agent-ttft": (1.13, "aggregated pinned-3 pinned-2"),
    "70b-conversation-ttft": (0.23, "aggregated pinned-1 pinned-2"),
    "70b-summarisation-ttft": (1.25, "aggregated pinned-3 pinned-2"),
    "70b-shifting-ttft": (0.8, "aggregated pinned-3 pinned-2"),
    "70b-bursty-ttft": (1.84, "aggregated pinned-3 pinned-2"),
    "8b-sessions-tpot": (0.15, "aggregated pinned-1 pinned-2"),
    "8b-code-tpot": (16.0, "aggregated pinned-3 pinned-5"),
    "8b-swing-tpot": (6.0, "pinned-3 pinned-2 aggregated"),
    "70b-sessions-tpot": (0.03, "aggregated pinned-1 pinned-2"),
    "70b-code-tpot": (1.2, "aggregated pinned-3 pinned-5"),
    "70b-swing-tpot": (0.9, "pinned-4 pinned-3 pinned-5"),
    "8b-sessions-ttft": (0.18, "aggregated pinned-1 pinned-2"),
    "8b-code-ttft": (16.0, "aggregated pinned-3 pinned-5"),
    "8b-swing-ttft": (10.0, "aggregated pinned-2 pinned-1"),
    "70b-sessions-ttft": (0.035, "aggregated pinned-1 pinned-2"),
    "70b-code-ttft": (1.2, "aggregated pinned-3 pinned-5"),
    "70b-swing-ttft": (1.3, "aggregated pinned-3 pinned-2"),
}
STATIC = [f"{mode}-{prefill}" for prefill in range(1, NODES) for mode in ("pinned", "split")]
STATIC += ["aggregated", *(f"aggregated-{tokens}" for tokens in (256, 384, 512, 1024, 2048))]
LAYOUT = re.compile(r"(default|pinned|split)-[1-7]|default|aggregated(-\d+)?|likely|all|none")
# Doubling a run must change its result by less.
SETTLED = 0.03


@dataclass(frozen=True)
class Start:
    """What --start gives for a cell."""

    cell: str
    rate: float
    layouts: tuple[str, ...]
    requests: int | None


@dataclass(frozen=True)
class Cell:
    model: str
    load: str
    tight: str
    start: Start | None = None

    def __str__(self) -> str:
        return f"{self.model}-{self.load}-{self.tight}"

    def slo_ms(self) -> tuple[int, int]:
        looser = MODELS[self.model][1]
        ttft = TIGHT_TTFT_MS[self.load] * looser * (1 if self.tight == "ttft" else LOOSE)
        return ttft, TIGHT_TPOT_MS * looser * (1 if self.tight == "tpot" else LOOSE)

    def likely(self) -> tuple[float, list[str]]:
        if self.start:
            return self.start.rate, list(self.start.layouts)
        if self.tight == "none":
            (rate, layouts), (_, others) = (replace(self, tight=tight).likely() for tight in ("ttft", "tpot"))
            return rate, list(dict.fromkeys([layouts[0], *others[:2]]))
        rate, names = LIKELY[str(self)]
        return rate, names.split()

    def case(self, layout: str, requests: int) -> Case:
        tensor, (ttft, tpot) = MODELS[self.model][0], self.slo_ms()
        flags = f"--model llama-{self.model} --tensor-parallel-size {tensor} {layout_flags(layout)}"
        if self.tight == "none":
            return Case(self.load, requests, NODES * tensor, None, tuple(flags.split()))
        return Case(self.load, requests, NODES * tensor, ttft, (*flags.split(), f"--slo=ttft={ttft},tpot={tpot}"))


def layout_flags(layout: str) -> str:
    mode, _, number = layout.partition("-")
    if mode == "aggregated":
        return f"--decode {NODES} --pin-roles" + (f" --step-tokens {number}" if number else "")
    prefill = int(number or NODES // 3)
    more = {"default": "", "pinned": " --pin-roles", "split": " --pin-roles --route split"}[mode]
    return f"--prefill {prefill} --decode {NODES - prefill}{more}"


class Benchmark:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.program = Program(args.bin / "millload", (*shlex.split(args.flags), *args.more))
        self.baseline = Program(args.baseline or self.program.path, tuple(args.more), args.cached_baseline)
        self.unsettled: list[str] = []

    def series(self, program: Program, cell: Cell, layout: str, requests: int | None = None) -> Series:
        requests = requests or (cell.start and cell.start.requests) or self.args.requests
        requests = whole_laps(self.args.traces, cell.load, requests, self.args.half)
        case = replace(cell.case(layout, requests), half=self.args.half)
        return Series(program, case, f"{cell} {layout}", (self.args.traces, self.args.out))

    def layouts(self, program: Program, cell: Cell, names: list[str]) -> list[Series]:
        likely = cell.likely()[1]
        groups = {"likely": likely[: self.args.likely], "all": likely + STATIC, "none": []}
        chosen = dict.fromkeys(layout for name in names for layout in groups.get(name, [name]))
        return [self.series(program, cell, layout) for layout in chosen]

    def search(self, layouts: list[Series], attainment: float, start: float) -> Found | None:
        return best(layouts, attainment, lambda series: series.highest(attainment, start, self.args.resolution))

    def settle(self, cell: Cell, found: Found | None, attainment: float) -> tuple[Found | None, list[str]]:
        """Doubles the runs until that changes the rate by under `SETTLED`. Gives the result, and its table cells."""
        change = None
        for doubling in range(1, self.args.doublings + 1):
            if found is None:
                break
            series = found.series
            longer = self.series(series.program, cell, series.name.split()[1], 2 * series.case.requests)
            change = found.change_in(longer, attainment)
            if change is not None and abs(change) < SETTLED:
                break
            if change is None or doubling == self.args.doublings:
                self.unsettled.append(f"{series.name} at {attainment:.0%}")
                break
            found = self.search([longer], attainment, found.rate)
        if found is None:
            return None, ["-", "-", "-"]
        rate = f"{found.rate:.3g} ({found.series.name.split()[1]})"
        check = f"{found.series.case.requests}; " + ("not checked" if change is None else f"{change:+.1%}")
        return found, [rate, check, f"{found.run.tokens_served:.0%}"]

    def goodput(self, cells: list[Cell], attainment: float) -> None:
        ratios = {}
        more = ["Requests; change if doubled", "Prompt tokens served"]
        head(f"Cell, {attainment:.0%}", "TTFT / TPOT, ms", "Best static", *more, "Tested", *more, "Tested / static")
        for cell in cells:
            start = cell.likely()[0]
            static = self.search(self.layouts(self.baseline, cell, self.args.static), attainment, start)
            static, described = self.settle(cell, static, attainment)
            start, layouts = static.rate if static else start, self.layouts(self.program, cell, self.args.layouts)
            begin = [cell, "{} / {}".format(*cell.slo_ms()), *described]
            if self.args.at:
                for series, factor in itertools.product(layouts, self.args.at):
                    if run := series.at(factor * start):
                        row(*begin, f"{run.rate:.3g} ({series.name.split()[1]})", "-", misses(run), f"{factor:.2f}")
                continue
            tested, described = self.settle(cell, self.search(layouts, attainment, start), attainment)
            if static and layouts:
                ratios[cell] = tested.rate / static.rate if tested else 1e-9
            row(*begin, *described, f"{ratios[cell]:.2f}" if cell in ratios else "-")
        if ratios:
            mean, worst = statistics.geometric_mean(ratios.values()), min(ratios, key=lambda cell: ratios[cell])
            print(f"\nGeometric mean of {len(ratios)} cells: {mean:.2f}. Lowest: {ratios[worst]:.2f}, {worst}.")

    def without_slo(self, cells: list[Cell]) -> None:
        """Each figure of the tested layout stands beside the best of any static layout, which may differ by figure."""
        columns: dict[str, Callable[[Run], float]] = {
            "Output tokens/s": lambda run: -run.output_tokens_per_s,
            "TTFT p99, ms": lambda run: run.ttft_p99_ms,
            "TPOT p99, ms": lambda run: run.tpot_p99_ms,
            "Refused, %": lambda run: 100 * run.refused,
        }
        head("Cell: tested / best static", "Requests/s per GPU", *columns)
        for cell, factor in itertools.product(cells, self.args.at or [0.8, 1.5]):
            rate, sides = factor * cell.likely()[0], []
            for program, names in [(self.program, self.args.layouts), (self.baseline, self.args.static)]:
                runs = ((series.at(rate), series.name.split()[1]) for series in self.layouts(program, cell, names))
                sides.append([(run, layout) for run, layout in runs if run])
            row(cell, f"{rate:.3g}", *(" / ".join(least(side, cost) for side in sides) for cost in columns.values()))

    def speed(self) -> None:
        """Times the Azure conversation trace, which lasts 58 minutes, on 32 GPUs."""
        began_s, out = cpu_s(), self.args.out / "speed"
        flags = "--model llama-70b --tensor-parallel-size 4 --prefill 2 --decode 6 --slo ttft=2s,tpot=30ms"
        trace = self.args.traces / "AzureLLMInferenceTrace_conv.csv"
        subprocess.run(
            [self.program.path, "simulate", trace, *flags.split(), "--out", out], stdout=subprocess.DEVNULL, check=True
        )
        result = json.loads((out / "result.json").read_text())
        print(f"\n{result['seconds']:.0f} s of trace and {result['ok']} requests took {cpu_s() - began_s:.1f} s of CPU")


def least(runs: list[tuple[Run, str]], cost: Callable[[Run], float]) -> str:
    if not runs:
        return "-"
    run, layout = min(runs, key=lambda named: cost(named[0]))
    return f"{abs(cost(run)):.1f} ({layout})"


def layout_name(text: str) -> str:
    if not LAYOUT.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no layout")
    return text


def start_of(text: str) -> Start:
    parts = re.fullmatch(r"([\w-]+):(\d*\.?\d+):([\w,-]+)(?::([1-9]\d{2,}))?", text)
    if not parts or not float(parts[2]):
        raise argparse.ArgumentTypeError(f"{text!r}: expected a rate above 0, as in 70b-agent-tpot:0.8:pinned-2:4000")
    layouts = tuple(parts[3].split(","))
    if unknown := [layout for layout in layouts if layout not in STATIC]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is no static layout")
    return Start(parts[1], float(parts[2]), layouts, int(parts[4]) if parts[4] else None)


def arguments() -> argparse.Namespace:
    layouts = (
        "Layouts: default, default-P, pinned-P and split-P with P prefill nodes; aggregated, and aggregated-T with "
    )
    layouts += "T tokens a step; likely and all for sets of static layouts; none. Of several, the best counts."
    parser = argparse.ArgumentParser(description=__doc__, epilog=layouts)
    add = parser.add_argument
    add("--bin", type=Path, required=True, help="folder of the millload that is tested")
    add("--traces", type=Path, required=True, help="folder of the traces")
    add("--out", type=Path, required=True, help="folder for the cache, and in last/ each layout's newest report")
    add("--cells", nargs="+", metavar="PATTERN", help="such as '70b-*-tpot'; run in this order; by default all")
    add(
        "--start",
        nargs="+",
        type=start_of,
        default=[],
        metavar="CELL:RATE:LAYOUT[,LAYOUT][:REQUESTS]",
        help="a cell's first rate, its `likely` layouts and its first length; these cells are the default of --cells",
    )
    add("--attainment", nargs="+", type=float, default=[0.9, 0.99], metavar="SHARE")
    add("--layouts", nargs="+", type=layout_name, default=["default"], help="of the tested program")
    add("--static", nargs="+", type=layout_name, default=["likely"], help="layouts to compare with")
    add("--likely", type=int, choices=[1, 2, 3], default=3, help="how many layouts `likely` stands for")
    add("--baseline", type=Path, help="another millload program for the static layouts, such as a release's")
    add("--cached-baseline", action="store_true", help="make no new run of a static layout")
    add("--requests", type=int, default=4000, help="of the first runs, after their warm-up; rounded to whole laps")
    add("--half", type=int, choices=[0, 1, 2], default=0, help="use only this half of each trace; 0 for all of it")
    add("--doublings", type=int, choices=range(7), default=3, help="of the requests, at most; 0 checks no rate")
    add("--double", action="store_const", dest="doublings", const=1, help="the same as --doublings 1")
    add("--resolution", type=float, default=1.05, help="interpolate between rates that are this close")
    add("--at", nargs="+", type=float, metavar="FACTOR", help="do not search: run at multiples of the static rate")
    add("--flags", default="", help="more flags for the tested program's `simulate` alone")
    add("--speed", action="store_true", help="also time the simulator")
    add("more", nargs="*", help="after --, more flags for every `millload simulate`")
    args = parser.parse_args()
    if args.resolution < 1.005 or args.requests < 100 or not all(0 < share <= 1 for share in args.attainment):
        parser.error("--resolution must be at least 1.005, --requests at least 100, and --attainment in (0, 1]")
    return args


def main() -> None:
    args = arguments()
    every = [
        Cell(model, load, tight) for tight in ("tpot", "ttft", "none") for model in MODELS for load in TIGHT_TTFT_MS
    ]
    starts = {start.cell: start for start in args.start}
    if unknown := starts.keys() - set(map(str, every)):
        sys.exit(f"--start: {min(unknown)!r} is no cell; there are {', '.join(map(str, every))}")
    every = [replace(cell, start=starts.get(str(cell))) for cell in every]
    cells: list[Cell] = []
    for pattern in args.cells or starts or ["*"]:
        matches = [cell for cell in every if fnmatch.fnmatch(str(cell), pattern)]
        if not matches:
            sys.exit(f"no cell matches {pattern!r}; there are {', '.join(map(str, every))}")
        cells += [cell for cell in matches if cell not in cells]
    args.out.mkdir(parents=True, exist_ok=True)
    benchmark = Benchmark(args)
    print("Simulated, on H100s. Rates are requests/s per GPU.")
    if with_slo := [cell for cell in cells if cell.tight != "none"]:
        for attainment in args.attainment:
            benchmark.goodput(with_slo, attainment)
    if without := [cell for cell in cells if cell.tight == "none"]:
        benchmark.without_slo(without)
    if args.speed:
        benchmark.speed()
    print(f"\nNew runs took {cpu_s():.0f} s of CPU.")
    if benchmark.unsettled:
        sys.exit(f"Not settled to within {SETTLED:.0%}: {', '.join(benchmark.unsettled)}. Raise --doublings.")


if __name__ == "__main__":
    main()
