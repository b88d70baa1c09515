"""Agents, chats and batches as tenants of one cluster of simulated H100s.

`shares` gives two tenants with a backlog their weights. `beside` puts a small chat load beside a backlog of agents
and flex work. `gpus` compares one cluster for all three kinds with a cluster for each. `mock` repeats two cells of
`beside` on real processes behind the proxy. Half of the cells are held out from tuning.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import cluster as processes
import mock_cluster
from rounds import argument_parser, head, row

Figures = dict[str, dict[str, Any]]
Cell = TypeVar("Cell", bound=tuple[Any, ...])

# The flags of each model. Pools are small enough for the agents to fill them.
MODELS = {
    "dense": "--model llama-8b",
    "hybrid": "--model qwen3.5-9b --kv-blocks 8000",
    "MoE": "--model gpt-oss-20b --kv-blocks 8000",
}
NODES = {
    "like": "--decode 2",
    "unlike": "--prefill 1 --prefill-device a100 --decode 1",
}
GATEWAYS = (1, 3)
SLOS = {"no SLO": "", "SLO": "--slo ttft=10s,tpot=80ms --tenant-slo chat:ttft=1s,tpot=50ms"}
# Each agent pauses for about 4 s, adds about 700 tokens to a history of about 60,000, and gets about 300.
AGENT = (
    "agents --systems 4096 --system 40000..80000 --turns 40 --prompt ~700:0.8 --output ~300:0.7 --think-ms ~4000:0.6"
)
CHAT = "random --prompt ~900:0.8 --output ~170:0.7 --prompt-max 8000"
LONG = "random --prompt 4000..12000 --output 10..30"
BACKLOGS = {
    "agents": f"{AGENT} --arrivals closed --users 32 --requests 4000",
    "chats": f"{CHAT} --arrivals closed --users 600 --requests 40000",
    "long": f"{LONG} --arrivals closed --users 40 --requests 10000",
}
CHATS_PER_S = 5
WARM_UP_S = 70
DURATION_S = 170
FEW_CHATS = f"{CHAT} --rate {CHATS_PER_S} --requests {CHATS_PER_S * DURATION_S}"
# In `gpus`: each tenant's load and SLO, and the share of its requests that must meet it. Smaller loads would gain
# only because a cluster has whole GPUs.
SIZED = {
    "agents": (f"{AGENT} --arrivals closed --users 24 --requests 4000", "ttft=10s,tpot=80ms"),
    "chat": (f"{CHAT} --rate 30 --requests {30 * DURATION_S}", "ttft=1s,tpot=50ms"),
    "batch": (f"{LONG} --rate 6 --requests {6 * DURATION_S}", "ttft=60s,tpot=1s"),
}
ATTAINMENT_MIN = 0.95
GPUS_MAX = 16
# In `mock`, histories and pools are a tenth as large, so that two cores keep up.
MOCK_AGENT = "agents --systems 4096 --system 4000..8000 --turns 20 --prompt ~70:0.8 --output ~150:0.7 --think-ms 1000"
MOCK_CHAT = "random --prompt ~200:0.6 --output ~60:0.6 --prompt-max 1000"
MOCK_SECONDS = 40


@dataclass(frozen=True)
class Simulator:
    millload: Path

    def plan(self, folder: str | Path, tenants: Mapping[str, str], *flags: str) -> Path:
        plan = Path(folder, "plan.jsonl")
        workloads = [f"{name}: {workload}" for name, workload in tenants.items()]
        mock_cluster.run(self.millload, "plan", "-o", plan, "mix", "--ramp-up=30", *flags, *workloads)
        return plan

    def run(self, tenants: Mapping[str, str], flags: str) -> Figures:
        with tempfile.TemporaryDirectory() as folder:
            times = f"--warm-up {WARM_UP_S} --duration {DURATION_S} --out {folder}"
            command = [str(self.millload), "simulate", str(self.plan(folder, tenants)), *f"{flags} {times}".split()]
            ran = subprocess.run(command, capture_output=True, text=True, check=False)
            assert ran.returncode == 0, ran.stderr
            return figures(Path(folder))


def figures(results: Path) -> Figures:
    result = json.loads((results / "result.json").read_text())
    return {tenant["name"]: tenant for tenant in result["tenants"]["each"]}


def half(number: int) -> str:
    """An odd count of ones in a cell's number holds it out, so that each value of each axis is in both halves."""
    return "held out" if number.bit_count() % 2 else "tuned"


def table(measure: Callable[[Cell], list[str]], cells: Iterable[Cell], only: str) -> None:
    """Measures and prints the cells whose name, or half, contains `only`."""
    named = [(", ".join(map(str, cell)), half(number), cell) for number, cell in enumerate(cells)]
    named = [each for each in named if only in f"{each[0]}; {each[1]}"]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for (name, own_half, _), cells_of_row in zip(named, pool.map(measure, [cell for *_, cell in named])):
            row(name, own_half, *cells_of_row)


def shares(simulator: Simulator, only: str) -> None:
    def measure(cell: tuple[str, str, int, int]) -> list[str]:
        first, second, weight, gateways = cell
        flags = f"{MODELS['dense']} {NODES['like']} --kv-host-size 400GiB --gateways {gateways}"
        tenants = {name: BACKLOGS[name] for name in (first, second)}
        both = simulator.run(tenants, f"{flags} --tenant-weight {first}={weight}")
        engines = sum(tenant["engines"] for tenant in both.values())
        return [f"{weight / (weight + 1):.0%}", f"{both[first]['share']:.0%}", f"{engines:.2f}"]

    print("\nSimulated. Both tenants always have requests waiting, on two H100s.")
    head("tenants, the first's weight, gateways", "half", "its due", "its share", "engines busy")
    pairs = itertools.combinations(BACKLOGS, 2)
    table(measure, [(*pair, *rest) for pair in pairs for rest in itertools.product((1, 4), GATEWAYS)], only)


def beside_cells(chat: dict[str, Any], agents: dict[str, Any]) -> list[str]:
    ttft = f"{chat['ttft_p50_ms'] / 1000:.2f} / {chat['ttft_p99_ms'] / 1000:.2f}"
    shares = (chat["refused"] / chat["requests"], chat["slo_attainment"], agents["hit_rate"])
    return [ttft, *(f"{share:.1%}" for share in shares)]


BESIDE_HEAD = ("chat TTFT, s: median / p99", "chats refused", "chats within their SLO", "agents' hit rate")


def beside(simulator: Simulator, only: str) -> None:
    def measure(cell: tuple[str, str, int, str]) -> list[str]:
        model, nodes, gateways, slo = cell
        flags = f"{MODELS[model]} {NODES[nodes]} --gateways {gateways}"
        tenants = {"agents": BACKLOGS["agents"], "chat": FEW_CHATS, "batch": BACKLOGS["long"]}
        mixed = simulator.run(tenants, f"{flags} {SLOS[slo]} --flex batch")
        alone = simulator.run({"agents": BACKLOGS["agents"]}, f"{flags} {SLOS[slo].partition(' --tenant-slo')[0]}")
        return [*beside_cells(mixed["chat"], mixed["agents"]), f"{alone['agents']['hit_rate']:.1%}"]

    print(f"\nSimulated. {CHATS_PER_S} chats a second beside 32 agents and endless flex work.")
    head("model, nodes, gateways, SLO", "half", *BESIDE_HEAD, "alone")
    table(measure, itertools.product(MODELS, NODES, GATEWAYS, SLOS), only)


def gpus(simulator: Simulator, only: str) -> None:
    def fewest(model: str, names: Iterable[str], least: int = 1) -> int:
        tenants = {name: SIZED[name][0] for name in names}
        slos = " ".join(f"--tenant-slo {name}:{SIZED[name][1]}" for name in tenants)
        for count in range(least, GPUS_MAX + 1):
            each = simulator.run(tenants, f"{MODELS[model]} --decode {count} --gateways 3 {slos}")
            if all((tenant["slo_attainment"] or 0) >= ATTAINMENT_MIN for tenant in each.values()):
                return count
        sys.exit(f"{GPUS_MAX} GPUs do not meet the SLOs of {', '.join(tenants)}")

    def measure(cell: tuple[str]) -> list[str]:
        apart = [fewest(cell[0], [name]) for name in SIZED]
        together = fewest(cell[0], SIZED, max(apart))
        return [" + ".join(map(str, apart)), str(together), f"{sum(apart) / together:.2f}"]

    print(f"\nSimulated. The fewest H100s with which {ATTAINMENT_MIN:.0%} of each tenant's requests meet its SLO.")
    head("model", "half", " + ".join(SIZED), "one cluster", "ratio")
    table(measure, [(model,) for model in MODELS], only)


def on_mock_nodes(simulator: Simulator, nodes: str, slo: str) -> Figures:
    tenants = {
        "agents": f"{MOCK_AGENT} --arrivals closed --users 24 --requests 240",
        "chat": f"{MOCK_CHAT} --rate 3 --requests {3 * MOCK_SECONDS} --class chat:1:ttft=1s,tpot=100ms",
        "batch": "random --prompt 1000..2000 --output 10..30 --arrivals closed --users 20 --requests 120",
    }
    devices = {"decode-1": "h100", "decode-2": "h100"} if nodes == "like" else {"prefill-1": "a100", "decode-1": "h100"}

    with processes.Cluster(simulator.millload.parent) as cluster:
        model, keys, out = (cluster.folder / name for name in ("model", "keys", "results"))
        mock_cluster.write_model(model)
        served = f"--model={model} --block-size=64"
        cluster.start_coordinators(3, served)
        for name, device in devices.items():
            environment = mock_cluster.mock_environment(f"llama-8b,device={device},time-scale=2", 100_000)
            cluster.start_node(name, f"{served} {mock_cluster.MOCK_ENGINE} --kv-blocks=700 --threads=1", environment)
        cluster.start_proxy()
        cluster.wait_until_ready()

        settings = {"agents": "", "chat": "", "batch": "--service-tier flex"}
        if slo == "SLO":
            settings["chat"] = "--slo ttft=1s,tpot=100ms"
            cluster.millctl("config set slo.ttft_ms=10000 slo.tpot_ms=160")
        made = {name: cluster.query(f"tenants create {name} {flags}")["key"] for name, flags in settings.items()}
        keys.write_text("".join(f"{name}={key}\n" for name, key in made.items()))

        plan = simulator.plan(cluster.folder, tenants, "--vocabulary=3..300")
        flags = ("--tenant-keys", keys, "--warm-up=10", "--allow-lag", "--quiet", "-o", out)
        mock_cluster.run(simulator.millload, "run", plan, "--url", cluster.url, *flags)
        return figures(out)


def mock(simulator: Simulator, only: str) -> None:
    print("\nReal processes with mock engines behind the proxy: 3 chats a second beside 24 agents and flex work.")
    head("nodes, gateways, SLO", *BESIDE_HEAD)
    for nodes, slo in (("like", "no SLO"), ("unlike", "SLO")):
        if only in (name := f"{nodes}, 3, {slo}"):
            each = on_mock_nodes(simulator, nodes, slo)
            row(name, *beside_cells(each["chat"], each["agents"]))


PARTS = {"shares": shares, "beside": beside, "gpus": gpus, "mock": mock}


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--only", default="", help="only the cells whose name or half contains this")
    args = parser.parse_args()
    for part in args.parts:
        PARTS[part](Simulator(args.bin / "millload"), args.only)


if __name__ == "__main__":
    main()
