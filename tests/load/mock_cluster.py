"""A real cluster of mock nodes at GPU speed, with three gateways, beside the simulator on the same trace.

The nodes sleep for the step times of Llama 70B on four H100s. They keep a tiny model's KV, so their links are slowed
by as much as it is smaller. Exits with 1 if the attainments differ by over 5 points. It needs a quiet machine.
"""

from __future__ import annotations

import contextlib
import copy
import json
import math
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import sizing_traces
from cluster import DATA, Cluster
from rounds import argument_parser, head, row

TINY = DATA / "tiny-llama-mqa"
# The mock engine hashes all KV in every step, which must take far less than the step. So the model's heads shrink.
TINY_HEAD_DIM, HEAD_DIM = 16, 4
# KV of a token in bf16: that model's, and Llama 70B's.
TINY_BYTES, REAL_BYTES = 3 * 2 * HEAD_DIM * 2, 80 * 2 * 8 * 128 * 2
TIMING, LINK_BYTES_PER_S = "llama-70b,device=h100,tp=4", 12.5e9
NODE = "--block-size 64 --kv-blocks 6000 --step-tokens 8192 --max-num-seqs 256"
MOCK_ENGINE = "--checksum-engine 0 --speculative-tokens 0"
# The simulator's flags for such nodes. They have no host tier, and `millload run` states each answer's length.
SIMULATED = "--model=llama-70b --tensor-parallel-size=4 --gateways=3 --kv-host-size=0 --max-tokens=0"
DIFFERENCE_MAX = 0.05


def run(*words: object) -> None:
    subprocess.run(list(map(str, words)), stdout=subprocess.DEVNULL, check=True)


def write_model(folder: Path, context: int = 131072, layers: int = 3, head_dim: int = HEAD_DIM) -> None:
    """The tiny model with smaller heads and a long context. The mock engine never reads its weights."""
    folder.mkdir()
    config = json.loads((TINY / "config.json").read_text())
    config.update(head_dim=head_dim, max_position_embeddings=context, num_hidden_layers=layers)
    (folder / "config.json").write_text(json.dumps(config))
    weights = (TINY / "model.safetensors").read_bytes()
    tiny = json.loads(weights[8 : 8 + struct.unpack_from("<Q", weights)[0]])
    tiny.pop("__metadata__", None)
    tensors = {name: tensor for name, tensor in tiny.items() if ".layers." not in name}
    first_layer = [name for name in tiny if ".layers.0." in name]
    for layer in range(layers):
        tensors.update({name.replace(".0.", f".{layer}."): copy.deepcopy(tiny[name]) for name in first_layer})
    end = 0
    for name, tensor in tensors.items():
        if "self_attn" in name:
            axis = -1 if "o_proj.weight" in name else 0
            tensor["shape"][axis] = tensor["shape"][axis] * head_dim // TINY_HEAD_DIM
        begin, end = end, end + 4 * math.prod(tensor["shape"])
        tensor.update(dtype="F32", data_offsets=[begin, end])
    header = json.dumps(tensors).encode()
    header += b" " * (-len(header) % 8)
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + bytes(end))


def mock_environment(timing: str, link_tokens: float) -> dict[str, str]:
    """Makes mock nodes sleep for the steps of `timing`. A link carries the KV of `link_tokens` a second."""
    return {"MILLRACE_CHECKSUM_TIMING": timing, "MILLRACE_CHECKSUM_LINK_RATE": str(round(link_tokens * TINY_BYTES))}


@contextlib.contextmanager
def at_gpu_speed(binaries: Path, timing: str, link_tokens: float, flags: str) -> Iterator[Cluster]:
    """A local cluster of mock nodes with a `mock_environment`."""
    with Cluster(binaries) as cluster:
        write_model(cluster.folder / "model")
        cluster.up(cluster.folder / "model", f"{flags} {MOCK_ENGINE}", mock_environment(timing, link_tokens))
        yield cluster


def show(name: str, folder: Path) -> float:
    """Prints a run's row, and returns its attainment."""
    result: dict[str, Any] = json.loads((folder / "result.json").read_text())
    attained, times = float(result["goodput"][0]["share"]), result["times"]
    means = " | ".join(f"{times[time]['mean']:.1f}" if time in times else "-" for time in ("ttft", "tpot", "lag"))
    row(name, f"{attained:.1%}", result["counted"] - result["ok"], means)
    return attained


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--traces", type=Path, required=True, help="folder of the traces")
    parser.add_argument("--out", type=Path, required=True, help="folder for both reports")
    parser.add_argument("--load", default="summarisation", choices=sizing_traces.LOADS)
    parser.add_argument("--requests", type=int, default=1500)
    parser.add_argument("--rate", type=float, default=16, help="requests/s; the default is near the limit of 4 nodes")
    parser.add_argument("--prefill", type=int, default=2)
    parser.add_argument("--decode", type=int, default=2)
    parser.add_argument("--ttft-ms", type=int, default=2400)
    parser.add_argument("--tpot-ms", type=int, default=30)
    args = parser.parse_args()
    slo = f"--slo=ttft={args.ttft_ms},tpot={args.tpot_ms}"
    args.out.mkdir(parents=True, exist_ok=True)
    millload, trace, plan = args.bin / "millload", args.out / "trace.jsonl", args.out / "plan.jsonl"
    trace.write_text(sizing_traces.text(sizing_traces.trace(args.traces, args.load, args.requests)))
    run(millload, "plan", "-o", plan, "trace", trace, "--block-tokens=512", "--vocabulary=3..300", "--speed", args.rate)
    shape = f"--prefill {args.prefill} --decode {args.decode} {NODE}"
    head("Cluster", "Met the SLO", "Not completed", "Mean TTFT, ms", "Mean TPOT, ms", "Mean send lag, ms")
    run(millload, "simulate", plan, slo, *shape.split(), *SIMULATED.split(), "-o", args.out / "simulated")
    simulated = show("Simulated", args.out / "simulated")
    with at_gpu_speed(args.bin, TIMING, LINK_BYTES_PER_S / REAL_BYTES, f"{shape} --coordinators 3") as cluster:
        cluster.millctl(f"config set slo.ttft_ms={args.ttft_ms} slo.tpot_ms={args.tpot_ms}")
        run(millload, "run", plan, slo, "--url", cluster.url, "--allow-lag", "--quiet", "-o", args.out / "mock")
    difference = abs(show("Real processes, mock engine", args.out / "mock") - simulated)
    if difference > DIFFERENCE_MAX:
        sys.exit(f"the attainments differ by {100 * difference:.1f} points")


if __name__ == "__main__":
    main()
