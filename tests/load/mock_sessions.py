"""Agent sessions in overfull KV pools on real processes, beside the simulator on the same plan.

Four mock nodes sleep for the step times of Llama 70B on four H100s, behind three gateways and `millproxy`. Prompts,
answers, pauses and the TTFT SLO are those of session_curve.py, divided by --scale. Pools hold half as many sessions as
there, so that two cores can serve the turns. A killed process stays dead. The simulator cannot kill a gateway, so that
case stands beside its run without a fault. Exits with 1 if attainments differ by over 5 points. It needs a quiet
machine.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import mock_cluster
import session_traces
from cluster import Cluster
from mock_cluster import run
from rounds import argument_parser, head, row
from sizing_traces import BLOCK_TOKENS

NODES = ("prefill-1", "prefill-2", "decode-1", "decode-2")
# Case: the process that is killed.
CASES = {"steady": None, "gateway": "coordinator-2", "node": "decode-2"}
# A block stands for 512 recorded tokens, so four such pools hold 28 sessions with the mean prompt of 56,000.
POOL_BLOCKS = 768
# The SLO and the limits below are those before scaling.
TTFT_MS = 10_000
TPOT_MS = 40
# Answers and pauses are cut here, so that a few slow sessions do not prolong a run.
OUTPUT_TOKENS_MAX = 1024
PAUSE_MAX_S = 30
# Time for `millload run` to read its plan.
LEAD_S = 2


class Comparison:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.millload = args.bin / "millload"
        self.plan = args.out / "plan.jsonl"
        self.block_tokens = BLOCK_TOKENS // args.scale
        ttft_ms = TTFT_MS // args.scale
        self.slo = f"--slo=ttft={ttft_ms},tpot={TPOT_MS}"
        told = (ttft_ms, TPOT_MS) if args.tell_slo else (0, 0)
        self.settings = [f"{key}={ms}" for key, ms in zip(("slo.ttft_ms", "slo.tpot_ms"), told)]
        self.node = f"--block-size {self.block_tokens} --kv-blocks {POOL_BLOCKS} --step-tokens 2048 --max-num-seqs 256"

    def write_plan(self) -> None:
        trace = self.args.out / "trace.jsonl"
        sessions = session_traces.read(self.args.traces, self.args.half)
        trace.write_text(session_traces.text(sessions, self.args.sessions, PAUSE_MAX_S))
        flags = f"--by-session --arrivals closed --users {self.args.open} --vocabulary 3..300"
        flags += f" --block-tokens {self.block_tokens} --speed {self.args.scale}"
        flags += f" --output-max {OUTPUT_TOKENS_MAX // self.args.scale}"
        run(self.millload, "plan", "-o", self.plan, "trace", trace, *flags.split())

    def simulate(self, victim: str | None, out: Path) -> None:
        flags = f"--prefill 2 --decode 2 {self.node} {mock_cluster.SIMULATED}".split()
        flags += [f"--set={setting}" for setting in self.settings]
        if victim in NODES:
            flags.append(f"--faults=at {self.args.kill_at}s kill {victim}")
        run(self.millload, "simulate", self.plan, self.slo, *flags, "-o", out)

    @contextlib.contextmanager
    def cluster(self) -> Iterator[Cluster]:
        """Unlike the proxy of `millctl local up`, `millproxy` also gives requests to the leader, as in the chart."""
        link_tokens = mock_cluster.LINK_BYTES_PER_S / mock_cluster.REAL_BYTES
        env = mock_cluster.mock_environment(mock_cluster.TIMING, link_tokens)
        with Cluster(self.args.bin) as cluster:
            mock_cluster.write_model(cluster.folder / "model")
            model = [f"--model={cluster.folder / 'model'}", f"--block-size={self.block_tokens}"]
            cluster.start_coordinators(3, model)
            for name in NODES:
                flags = f"{self.node} {mock_cluster.MOCK_ENGINE} --threads 1".split()
                cluster.start_node(name, [model[0], *flags], env)
            cluster.start_proxy()
            cluster.wait_until_ready()
            cluster.millctl(["config", "set", *self.settings])
            yield cluster

    def measure(self, victim: str | None, out: Path) -> None:
        with self.cluster() as cluster:
            begin = time.time() + LEAD_S
            killer = threading.Timer(LEAD_S + self.args.kill_at, cluster.stop, [victim])
            if victim:
                killer.start()
            try:
                run(
                    self.millload,
                    "run",
                    self.plan,
                    self.slo,
                    "--url",
                    cluster.url,
                    "--begin",
                    begin,
                    "--quiet",
                    "-o",
                    out,
                )
            finally:
                killer.cancel()
                if victim:
                    killer.join()
                for name, process in cluster.processes.items():
                    (self.args.out / f"{out.name}-{name}.log").write_text(process.log())
            if victim in cluster.processes:
                sys.exit(f"the run ended before {victim} was killed; lower --kill-at")


def show(case: str, name: str, folder: Path) -> float:
    """Prints a run's row, and returns its attainment."""
    result = json.loads((folder / "result.json").read_text())
    sessions = result["sessions"]
    attained = float(result["served"]["attainment"])
    computed = sessions["computed_tokens"] or 0
    row(
        case,
        name,
        f"{attained:.1%}",
        f"{computed:,}",
        f"{computed / max(1, sessions['unbounded_computed_tokens']):.2f}",
        ", ".join(str(sessions[count]) for count in ("offered", "begun", "finished")),
        f"{sessions['steady']['turns_per_s']:.1f}" if sessions["steady"] else "-",
        *(f"{result['times'][time]['mean']:.1f}" if time in result["times"] else "-" for time in ("ttft", "tpot")),
        f"{result['seconds']:.0f}",
    )
    return attained


def arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--traces", type=Path, required=True, help=f"folder of {session_traces.SOURCE}")
    add("--out", type=Path, required=True, help="folder for the reports and the processes' logs")
    add("--cases", nargs="+", choices=CASES, default=list(CASES), help="no fault, or the process that is killed")
    add("--half", choices=session_traces.HALVES, default="held-out", help="the sessions to use")
    add("--scale", type=int, choices=[2, 4, 8, 16, 32], default=16, help="divides lengths and times")
    add("--open", type=int, default=32, metavar="N", help="sessions that are open at a time; about 28 fit")
    add("--sessions", type=int, default=64, help="of a run")
    add("--kill-at", type=float, default=25, metavar="SECONDS")
    add("--tell-slo", action="store_true", help="set the SLO in the cluster; otherwise it only scores the run")
    add("--simulated-only", action="store_true", help="start no processes, to see how long a run will take")
    args = parser.parse_args()
    if not 0 < args.open < args.sessions or args.kill_at <= 0:
        parser.error("--open and --kill-at must be above 0, and --sessions above --open")
    return args


def main() -> None:
    args = arguments()
    args.out.mkdir(parents=True, exist_ok=True)
    comparison = Comparison(args)
    comparison.write_plan()
    counts = ["Tokens computed", "/ unbounded cache", "Sessions offered, begun, finished"]
    head("Case", "Cluster", "Met the SLO", *counts, "Turns/s", "Mean TTFT, ms", "Mean TPOT, ms", "Seconds")
    apart = []
    for case in args.cases:
        comparison.simulate(CASES[case], args.out / f"{case}-simulated")
        simulated = show(case, "Simulated", args.out / f"{case}-simulated")
        if args.simulated_only:
            continue
        comparison.measure(CASES[case], args.out / f"{case}-mock")
        difference = abs(show(case, "Real processes", args.out / f"{case}-mock") - simulated)
        if difference > mock_cluster.DIFFERENCE_MAX:
            apart.append(f"{100 * difference:.1f} points in the case {case}")
    if apart:
        sys.exit(f"the attainments differ by {', and '.join(apart)}")


if __name__ == "__main__":
    main()
