"""Simulated rollouts, coding agents, documents and recorded sessions, from one user to three times what fits.

A cell is a load, an arm and a number of users. Simulations are deterministic and cached by program, so an interrupted
benchmark resumes. The method is in README.md.
"""

from __future__ import annotations

import argparse
import functools
import hashlib
import resource
import shlex
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import session_curve
import session_loads
import session_tables
import session_traces
from rounds import argument_parser
from session_loads import Load, Recorded

CURVE = "curve"


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()[:16]


def cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass(frozen=True)
class Cell:
    load: str
    arm: str
    users: int
    flags: str
    # A cell has either the arguments of `millload plan` or the text of a trace.
    plan: str = ""
    trace: str = ""
    is_batch: bool = False

    def inputs(self) -> str:
        return short_digest(repr(self))


def short_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:8]


@functools.cache
def whole_trace(folder: Path, sessions: int, recorded: Recorded, seed: int) -> str:
    return session_traces.whole(
        folder, sessions, seed=seed, output_scale=recorded.output_scale, pause_scale=recorded.pause_scale
    )


def load_cells(load: Load, args: argparse.Namespace) -> Iterator[Cell]:
    for arm in load.arms():
        for users in args.open or (load.users if arm == "default" else load.arm_users):
            sessions = args.sessions or (load.lone_sessions if users == 1 else max(users, load.sessions))
            if isinstance(load.workload, Recorded):
                trace = whole_trace(args.traces, sessions, load.workload, args.seed)
                yield Cell(load.name, arm, users, f"{load.flags(arm)} --max-concurrency {users}", trace=trace)
            else:
                plan = f"{load.workload} --sessions {sessions} --users {users} --seed {args.seed} --block-tokens 256"
                yield Cell(load.name, arm, users, load.flags(arm), plan=plan, is_batch=load.is_batch)


def curve_cells(args: argparse.Namespace) -> Iterator[Cell]:
    recorded = session_traces.read(args.traces, args.half)
    for name, arm in session_curve.ARMS.items():
        for users in args.open or session_curve.OPEN:
            sessions = args.sessions or session_curve.Cell(name, users).session_count(len(recorded))
            flags = f"{session_curve.CLUSTER} {arm.flags} --max-concurrency {users}"
            yield Cell(CURVE, name, users, flags, trace=session_traces.text(recorded, sessions, arm.pause_max_s))


def chosen_cells(args: argparse.Namespace) -> list[Cell]:
    loads = {load.name: load for load in session_loads.ROUTINE}
    if args.full:
        loads.update({load.name: load for load in session_loads.FULL})
    generated = [name for name, load in loads.items() if not isinstance(load.workload, Recorded)]
    cells: list[Cell] = []
    for name in dict.fromkeys(args.loads or (loads if args.traces else generated)):
        if name not in generated and not args.traces:
            sys.exit(f"the load {name} needs --traces, or TRACES=folder with make")
        cells += curve_cells(args) if name == CURVE else load_cells(loads[name], args)
    if absent := set(args.arms) - {cell.arm for cell in cells}:
        sys.exit(f"none of these loads has the arm {min(absent)}; see --loads")
    return [cell for cell in cells if not args.arms or cell.arm in args.arms]


def with_overrides(flags: str, overrides: str) -> list[str]:
    """`flags` and `overrides`, without those of the first that the second gives again. `--set` may repeat."""
    added = shlex.split(overrides)
    replaced = {word.partition("=")[0] for word in added} - {"--set"}
    words = []
    is_kept = True
    for word in flags.split():
        if word.startswith("--"):
            is_kept = word not in replaced
        if is_kept:
            words.append(word)
    return words + added


class Benchmark:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.millload = args.bin / "millload"
        self.out: Path = args.out / digest(self.millload)

    def call(self, *arguments: object) -> str:
        words = list(map(str, [self.millload, *arguments]))
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"{shlex.join(words)} exited with {done.returncode}:\n{done.stderr}")
        return done.stdout

    def run(self, cell: Cell) -> Path | None:
        """The folder of a cell's results; `None` if it is not cached and may not be run."""
        folder = self.out / f"{cell.load}-{cell.arm}-{cell.users}-{short_digest(cell.inputs() + self.args.flags)}"
        # The report is written last, so a cell that has it is complete.
        report = folder / "report.txt"
        if report.exists():
            return folder
        if self.args.cached:
            return None
        folder.mkdir(parents=True, exist_ok=True)
        workload = folder / "workload.jsonl"
        if cell.plan:
            self.call("plan", "--out", workload, *cell.plan.split())
        else:
            workload.write_text(cell.trace)
        text = self.call("simulate", workload, *with_overrides(cell.flags, self.args.flags), "--out", folder)
        (folder / "report.tmp").write_text(text)
        (folder / "report.tmp").replace(report)
        print(f"{folder} ({cpu_s():.0f} s of CPU so far)", file=sys.stderr, flush=True)
        return folder


def arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    loads = [*(load.name for load in session_loads.ROUTINE), CURVE]
    arms = list({**session_loads.ARMS, **session_curve.ARMS})
    add("--traces", type=Path, help=f"folder of {session_traces.SOURCE}, or of kv-cache-tester's sessions")
    add("--out", type=Path, required=True, help="folder for each cell's report, and for sessions.svg")
    add("--loads", nargs="+", choices=loads, help=f"by default all but `{CURVE}`")
    add("--arms", nargs="+", choices=arms, default=[], help="by default all that a load has")
    add("--open", nargs="+", type=int, default=[], metavar="N", help="users, in place of each load's own")
    add("--sessions", type=int, help="of each run, in place of each load's own")
    add("--full", action="store_true", help="run the clusters of several nodes at full size")
    add("--seed", type=int, default=1, help="of the generated workloads; it also chooses the sessions of `whole`")
    add("--half", choices=session_traces.HALVES, default="held-out", help=f"the sessions of `{CURVE}`")
    add("--flags", default="", help="more or other flags for `millload simulate`, such as --flags='--device h200'")
    add("--save", type=Path, metavar="FILE", help="write the cells' figures, for --against")
    add("--against", type=Path, metavar="FILE", help="also show the cells that differ from those saved in FILE")
    add("--jobs", type=int, default=1, help="simulations that run at a time")
    add("--cached", action="store_true", help="make no new run; show the cells that this program has finished")
    args = parser.parse_args()
    args.open = sorted(set(args.open))
    if min([*args.open, args.jobs]) < 1:
        parser.error("--open and --jobs must be at least 1")
    if args.sessions is not None and (not args.open or args.sessions < max(args.open)):
        parser.error("--sessions needs --open, and at least one session for each user")
    if not args.loads and set(args.arms) - set(session_loads.ARMS):
        args.loads = [CURVE]
    return args


def main() -> None:
    args = arguments()
    before = session_tables.load(args.against) if args.against else None
    benchmark = Benchmark(args)
    cells = chosen_cells(args)
    with ThreadPoolExecutor(args.jobs) as pool:
        folders = list(pool.map(benchmark.run, cells))
    figures: session_tables.Cells = {}
    curve = []
    for cell, folder in zip(cells, folders, strict=True):
        if folder is None:
            continue
        figures[cell.load, cell.arm, cell.users] = session_tables.Figures.read(folder, cell.inputs(), cell.is_batch)
        if cell.load == CURVE:
            curve.append(session_curve.Run.read(session_curve.Cell(cell.arm, cell.users), folder))
    if not figures:
        sys.exit(f"{args.out} has none of these cells for {benchmark.millload}")
    print(f"Simulated. New runs took {cpu_s():.0f} s of CPU.")
    session_tables.show(figures)
    if curve:
        session_curve.table(curve)
        (args.out / "sessions.svg").write_text(session_curve.plot(curve, args.half))
        print(f"\nWrote {args.out / 'sessions.svg'}.")
    if before is not None:
        session_tables.compare(before, figures)
    if args.save:
        session_tables.save(figures, args.save)


if __name__ == "__main__":
    main()
