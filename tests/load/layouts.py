"""The default routing against the best fixed layout on the same simulated H100s, with an SLO and without.

A cell is a model, a trace, like or unlike nodes, and a load. The load is a share of the most that a fixed layout
serves. The SLO is a multiple of the fixed split's latency under the light load. Half of the cells are held out from
tuning the router.

With --mock, two cells with unlike nodes run on real processes, whose mock engines sleep for the same step times.
"""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import cluster as processes
import mock_cluster
import sizing_traces
from rounds import argument_parser, head, row

# The flags of each model, and the fewest GPUs of a node.
MODELS = {
    "dense": ("--model llama-70b --weights fp8", 2),
    "hybrid": ("--model qwen3.5-9b", 1),
    "MoE": ("--model gpt-oss-20b", 1),
}
# The file of each trace, and its requests in a run.
TRACES = {
    "chat": ("AzureLLMInferenceTrace_conv.csv", 1500),
    "summaries": ("vidur_arxiv_summarization_lengths.csv", 800),
    "agents": ("generated_agent_sessions.jsonl", 500),
}
# The number and the relative size of prefill nodes, then of decode nodes.
NODES = {"like": (2, 2, 2, 2), "unlike": (4, 1, 1, 4)}
LOADS = {"light": 0.3, "heavy": 0.8, "overload": 1.3}
FIXED = ("split", "pinned", "aggregated")
# The SLO, in multiples of the 90th percentiles under the light load.
TTFT_FACTOR = 5
TPOT_FACTOR = 2
FLOOD_PER_S = 2000
# The traces and the requests a second of the cells on real processes. Their model is the dense one.
MOCK_CELLS = (("summarisation", 5), ("summarisation", 10))
MOCK_SECONDS = 15
LINK_BYTES_PER_GPU_S = 5e9


@dataclass(frozen=True)
class Cluster:
    millload: Path
    traces: Path
    model: str
    trace: str
    nodes: str

    def layout_flags(self, layout: str) -> str:
        prefill, prefill_size, decode, decode_size = NODES[self.nodes]
        gpus = MODELS[self.model][1]
        size = f"--tensor-parallel-size {decode_size * gpus}"
        if layout == "aggregated":
            return f"--decode {decode + prefill * prefill_size // decode_size} {size}"

        pools = f"--prefill {prefill} --prefill-tensor-parallel-size {prefill_size * gpus} --decode {decode} {size}"
        return pools + {"default": "", "split": " --route split", "pinned": " --pin-roles"}[layout]

    def simulate(self, layout: str, rate: float, slo: str = "") -> dict[str, Any]:
        file, requests = TRACES[self.trace]
        flags = f"{MODELS[self.model][0]} {self.layout_flags(layout)} --requests {requests} --rate {rate:.3g}"
        with tempfile.TemporaryDirectory() as out:
            command = [str(self.millload), "simulate", str(self.traces / file), *flags.split(), "--max-tokens", "0"]
            ran = subprocess.run([*command, "--slo", slo, "--out", out], capture_output=True, text=True, check=False)
            assert ran.returncode == 0, ran.stderr
            result: dict[str, Any] = json.loads(Path(out, "result.json").read_text())
        return result

    def capacity(self) -> float:
        """Requests a second while all are there at once, up to the time when nine in ten have ended."""
        return max(self.flood_rate(layout) for layout in ("split", "aggregated"))

    def flood_rate(self, layout: str) -> float:
        times = self.simulate(layout, FLOOD_PER_S)["times"]["e2e"]
        return float(0.9 * times["n"] / (times["percentiles"][1] / 1000))

    def slo(self, capacity: float) -> str:
        times = self.simulate("split", LOADS["light"] * capacity)["times"]
        ttft_ms, tpot_ms = (times[name]["percentiles"][1] for name in ("ttft", "tpot"))
        return f"ttft={round(TTFT_FACTOR * ttft_ms)}ms,tpot={round(TPOT_FACTOR * tpot_ms)}ms"


def mean_ms(result: dict[str, Any]) -> float:
    assert result["ok"] == result["sent"], f"requests failed without an SLO: {result['errors']}"
    return float(result["times"]["e2e"]["mean"])


def good_share(result: dict[str, Any]) -> float:
    return float(result["goodput"][0]["share"])


def is_held_out(cluster: Cluster, load: str) -> bool:
    """Every other cell, like the black squares of a chessboard."""
    axes = ((MODELS, cluster.model), (TRACES, cluster.trace), (NODES, cluster.nodes), (LOADS, load))
    return sum(list(axis).index(name) for axis, name in axes) % 2 == 1


def measure(cluster: Cluster) -> list[list[str]]:
    """One row for each load."""
    capacity = cluster.capacity()
    slo = cluster.slo(capacity)

    rows = []
    for load, share in LOADS.items():
        rate = share * capacity
        times = {layout: mean_ms(cluster.simulate(layout, rate)) for layout in ("default", *FIXED)}
        goods = {layout: good_share(cluster.simulate(layout, rate, slo)) for layout in ("default", *FIXED)}
        fastest = min(FIXED, key=times.__getitem__)
        best = max(FIXED, key=goods.__getitem__)
        rows.append(
            [
                f"{cluster.model}, {cluster.trace}, {cluster.nodes}, {load}",
                "held out" if is_held_out(cluster, load) else "tuned",
                f"{rate:.3g}",
                f"{times['default'] / times[fastest]:.2f} ({fastest})",
                f"{times['default'] / times['aggregated']:.2f}",
                f"{times['pinned'] / times['split']:.2f}",
                slo,
                f"{goods['default'] / goods[best]:.2f} ({best})",
            ]
        )
    return rows


def on_mock_nodes(binaries: Path, plan: Path, layout: str) -> dict[str, Any]:
    prefill, prefill_size, decode, decode_size = NODES["unlike"]
    sizes = {f"prefill-{number + 1}": prefill_size for number in range(prefill)}
    sizes |= {f"decode-{number + 1}": decode_size for number in range(decode)}

    with processes.Cluster(binaries) as cluster:
        model, out = cluster.folder / "model", cluster.folder / "results"
        mock_cluster.write_model(model)
        served = f"--model={model} --block-size=64"
        cluster.start_coordinators(3, f"{served} --route={'split' if layout == 'split' else 'auto'}")
        for name, size in sizes.items():
            gpus = size * MODELS["dense"][1]
            link_tokens = gpus * LINK_BYTES_PER_GPU_S / mock_cluster.REAL_BYTES
            environment = mock_cluster.mock_environment(f"llama-70b,device=h100,weights=fp8,tp={gpus}", link_tokens)
            flags = f"--kv-blocks={1500 * gpus} --step-tokens=8192 --max-num-seqs=1024 --threads=1"
            pin = "--pin-role" if layout == "pinned" else ""
            cluster.start_node(name, f"{served} {mock_cluster.MOCK_ENGINE} {flags} {pin}", environment)
        cluster.wait_until_ready()

        mock_cluster.run(binaries / "millload", "run", plan, "--url", cluster.url, "--allow-lag", "--quiet", "-o", out)
        result: dict[str, Any] = json.loads((out / "result.json").read_text())
    return result


def measure_on_mock_nodes(binaries: Path, traces: Path) -> None:
    layouts = ("default", "split", "pinned")
    print("Real processes with mock engines. A cell is the mean time of a request, in ms.")
    head("trace", "requests/s", *layouts)
    for load, rate in MOCK_CELLS:
        with tempfile.TemporaryDirectory() as folder:
            trace, plan = Path(folder, "trace.jsonl"), Path(folder, "plan.jsonl")
            trace.write_text(sizing_traces.text(sizing_traces.trace(traces, load, MOCK_SECONDS * rate)))
            flags = ("--block-tokens=512", "--vocabulary=3..300", f"--speed={rate}")
            mock_cluster.run(binaries / "millload", "plan", "-o", plan, "trace", trace, *flags)
            row(load, rate, *(f"{mean_ms(on_mock_nodes(binaries, plan, layout)):.0f}" for layout in layouts))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--traces", type=Path, required=True, help="folder of the traces")
    parser.add_argument("--mock", action="store_true", help="run two cells on real processes instead")
    args = parser.parse_args()
    if args.mock:
        return measure_on_mock_nodes(args.bin, args.traces)

    clusters = [Cluster(args.bin / "millload", args.traces, *cell) for cell in itertools.product(MODELS, TRACES, NODES)]

    print("Simulated. Time is the mean time of a request without an SLO; goodput is the share of requests within it.")
    times = ("time, default / best", "default / aggregated", "pinned / split")
    head("cell", "half", "requests/s", *times, "SLO", "goodput, default / best")
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for cells in itertools.chain.from_iterable(pool.map(measure, clusters)):
            row(*cells)


if __name__ == "__main__":
    main()
