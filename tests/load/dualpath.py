"""DualPath's experiment (arXiv 2602.21548): rollouts on DeepSeek-V3.2, with more agents than memory holds.

Parts:
  paths    simulated: shared storage read by prefill nodes only, by both paths, and with no I/O cost; also as a plot
  layouts  simulated: the default against disaggregated, aggregated and pinned layouts, without and with an SLO
  scale    simulated: four times the groups and agents
  mock     one path and both on real mock nodes with throttled storage; exits with 1 unless both are faster

The paper has a prefill group of 16 GPUs and a decode group of 32. Unless --full is given, the groups and the model's
experts are a quarter of that, or an eighth for `paths`. Histories, KV pools and bandwidths are an eighth.
"""

from __future__ import annotations

import argparse
import csv
import json
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import line_plots
import mock_cluster
from cluster import Cluster
from rounds import argument_parser, head, row

PARTS = ("paths", "layouts", "scale", "mock")
NODES = "--weights=fp8 --kv-dtype=fp8 --block-size=256 --max-num-batched-tokens=2048 --max-num-seqs=128 --gateways=3"
SLO = "--slo=ttft=4s,tpot=50ms"
# The paper's bandwidths for each GPU, in gigabits a second.
LINK_GBPS = 400
STORAGE_GBPS = 50
NO_IO_COST = "--link-gbps=100000 --storage-gbps=100000"
# A GPU's KV pool of 14 GB. Host memory includes a copy of it.
POOL_BLOCKS = 1280
# As in the paper, the roles are fixed and all agents run at once.
PAPER = "--route=split --no-sessions"


@dataclass(frozen=True)
class Experiment:
    args: argparse.Namespace
    # The divisors of the groups, and of the histories.
    narrower: int
    shorter: int

    def plan(self, agents: int, flags: str) -> Path:
        path: Path = self.args.out / "plan.jsonl"
        words = f"rollouts --sessions={agents} --seed={self.args.seed} {flags}".split()
        mock_cluster.run(self.args.bin / "millload", "plan", "-o", path, *words)
        return path

    def result(self, *words: object) -> dict[str, Any]:
        out = self.args.out / "last"
        mock_cluster.run(self.args.bin / "millload", *words, "-o", out)
        result: dict[str, Any] = json.loads((out / "result.json").read_text())
        return result

    def simulate(self, agents: int, flags: str) -> dict[str, Any]:
        model = self.args.out / "config.json"
        config = {"model_type": "deepseek_v32", "n_shared_experts": 1, "n_routed_experts": 256 // self.narrower}
        model.write_text(json.dumps(config))
        context, system, task = (tokens // self.shorter for tokens in (64_000, 2048, 3200))
        plan = self.plan(agents, f"--context={context} --system={system} --task=~{task}:0.4")
        pools = f"--kv-blocks={POOL_BLOCKS // self.shorter} --kv-host-size={self.args.host_mb // self.shorter}MB"
        words = f"{NODES} {pools} --kv-shared-size=100TB {flags}".split()
        return self.result("simulate", plan, "--model", model, *words)

    def steady_rate(self) -> float:
        """Turns a second between 20 % and 70 % of the last run's. Its end waits for the longest rollout."""
        with (self.args.out / "last/requests.csv").open() as file:
            served = [turn for turn in csv.DictReader(file) if turn["outcome"] == "ok"]
        ends = sorted(float(turn["due_s"]) + float(turn["e2e_ms"]) / 1e3 for turn in served)
        first, last = len(ends) * 2 // 10, len(ends) * 7 // 10
        return (last - first) / (ends[last] - ends[first])

    def groups(self, count: int = 1) -> str:
        sizes = f"--prefill-data-parallel-size={16 // self.narrower} --data-parallel-size={32 // self.narrower}"
        return f"--prefill={count} --decode={count} {sizes}"

    def bandwidths(self, storage_gbps: float = STORAGE_GBPS) -> str:
        return f"--link-gbps={LINK_GBPS / self.shorter} --storage-gbps={storage_gbps / self.shorter}"

    def paths(self) -> None:
        agents = self.args.agents // self.narrower
        rates = self.args.storage_gbps

        def seconds(flags: str) -> float:
            return completion_s(self.simulate(agents, f"{self.groups()} {flags}"))

        free_s = seconds(f"{PAPER} {NO_IO_COST}")
        arms = {"Prefill path only": f"{PAPER} --no-dual-path", "Both paths": PAPER, "Default": ""}
        lines: dict[str, list[tuple[float, float]]] = {name: [] for name in (*arms, "No I/O cost")}
        head("Storage for each GPU, Gb/s", *(f"{name}, s" for name in lines), "One path / both", "Both / no I/O")
        for rate in rates:
            times = [*(seconds(f"{flags} {self.bandwidths(rate)}") for flags in arms.values()), free_s]
            for line, time in zip(lines.values(), times):
                line.append((rate, time))
            one_s, both_s = times[:2]
            row(f"{rate:g}", *(f"{time:.0f}" for time in times), f"{one_s / both_s:.2f}", f"{both_s / free_s:.2f}")
        ratios = {name: [(rate, free_s / time) for rate, time in line] for name, line in lines.items()}
        axis = "Storage bandwidth for each GPU at the paper's scale, Gb/s"
        panels = [
            line_plots.Panel("Seconds for all rollouts", axis, lines),
            line_plots.Panel("Speed / that with no I/O cost", axis, ratios),
        ]
        title = f"Simulated: {agents} agents on {48 // self.narrower} H100s, DeepSeek-V3.2 at scale 1:{self.narrower}"
        (self.args.out / "dualpath.svg").write_text(line_plots.svg(title, panels))

    def layouts(self) -> None:
        agents = self.args.layout_agents // self.narrower
        arms = {
            "Default": self.groups(),
            "`--route split`": f"{self.groups()} --route=split",
            "`--pin-roles`": f"{self.groups()} --pin-roles",
            "Three aggregated groups": f"--decode=3 --data-parallel-size={16 // self.narrower} --route=whole",
        }
        head("Layout", "Turns/s", "Mean TPOT, ms", "Turns/s within the SLO")
        for name, flags in arms.items():
            plain = self.simulate(agents, f"{flags} {self.bandwidths()}")
            told = self.simulate(agents, f"{flags} {self.bandwidths()} {SLO}")
            goodput = told["goodput"][0]["good"] / told["seconds"]
            row(name, f"{plain['requests_per_s']:.1f}", f"{plain['times']['tpot']['mean']:.0f}", f"{goodput:.1f}")

    def scale(self) -> None:
        head("Groups", "Agents", "Steady turns/s", "Ratio")
        rates = []
        for count in (1, 4):
            agents = count * self.args.layout_agents // self.narrower
            self.simulate(agents, f"{self.groups(count)} {self.bandwidths()}")
            rates.append(self.steady_rate())
            row(f"{count} + {count}", agents, f"{rates[-1]:.1f}", f"{rates[-1] / rates[0]:.2f}")

    def mock(self) -> None:
        head("Real processes, mock engine", "Seconds", "Prompt tokens cached", "`doctor` names storage")
        one_s = self.mock_run("Prefill path only", "--no-dual-path")
        both_s = self.mock_run("Both paths", "")
        if both_s >= one_s:
            sys.exit("both paths were no faster than one")

    def mock_run(self, name: str, flags: str) -> float:
        """One prefill and two decode nodes, each of whose pools holds four of the 16 histories."""
        lengths = "--context=2600 --system=16 --task=1800 --prompt=32 --output=4 --vocabulary=3..300"
        plan = self.plan(16, lengths)
        with Cluster(self.args.bin) as cluster:
            model = cluster.folder / "model"
            mock_cluster.write_model(model, 4096)
            common = f"--model={model} --dtype=bf16 --block-size=64"
            cluster.start_coordinators(3, f"{common} --route=split")
            storage = f"--kv-blocks=160 --kv-shared={cluster.folder / 'shared'} --kv-read-rate=250KB {flags}"
            environment = {"MILLRACE_CHECKSUM_TIMING": "llama-70b,device=h100,tp=2"}
            for node in ("prefill-1", "decode-1", "decode-2"):
                cluster.start_node(node, f"{common} {mock_cluster.MOCK_ENGINE} --threads=1 {storage}", environment)
            cluster.start_proxy()
            cluster.wait_until_ready()
            result = self.result("run", plan, "--url", cluster.url, "--allow-lag", "--quiet")
            is_named = any("storage is the limit" in check["detail"] for check in cluster.query("doctor")["checks"])
        seconds = completion_s(result)
        row(name, f"{seconds:.1f}", f"{result['reuse']['measured']:.0%}", "yes" if is_named else "no")
        return seconds


def completion_s(result: dict[str, Any]) -> float:
    sessions = result["sessions"]
    if sessions["finished"] < sessions["offered"]:
        sys.exit(f"only {sessions['finished']} of {sessions['offered']} rollouts finished: {result['errors']}")
    return float(result["seconds"])


def main() -> None:
    parser = argument_parser(__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--out", type=Path, required=True, help="folder for dualpath.svg and the last run's report")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--full", action="store_true", help="the paper's size, which takes hours")
    parser.add_argument("--agents", type=int, default=1024, help="for `paths`, at the paper's scale")
    parser.add_argument("--layout-agents", type=int, default=320, help="for `layouts` and `scale`, at that scale")
    parser.add_argument("--storage-gbps", type=float, nargs="+", default=[12.5, 25, STORAGE_GBPS], help="for each GPU")
    parser.add_argument("--host-mb", type=int, default=15_200, help="host memory for each GPU, at that scale")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    for part in args.parts:
        experiment = Experiment(args, 1, 1) if args.full else Experiment(args, 8 if part == "paths" else 4, 8)
        getattr(experiment, part)()


if __name__ == "__main__":
    main()
