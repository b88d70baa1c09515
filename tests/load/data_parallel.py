"""Decode speed and resident experts of two data-parallel ranks, relative to two tensor-parallel ranks.

Starts an aggregated cluster for each layout and measures them in turn. The model is that of random_moe.py.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from rounds import argument_parser, in_turns, print_rates
from speed import PLAIN, decode, start_node

LAYOUTS = {
    "tensor": ["--tensor-parallel-size=2"],
    "tensor with whole experts": ["--tensor-parallel-size=2", "--enable-expert-parallel"],
    "data": ["--data-parallel-size=2", "--enable-expert-parallel"],
}


def expert_bytes(model: Path) -> int:
    """Of all routed experts in the checkpoint."""
    total = 0
    for path in model.glob("*.safetensors"):
        with path.open("rb") as file:
            header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        spans = [tensor["data_offsets"] for name, tensor in header.items() if ".experts." in name]
        total += sum(end - start for start, end in spans)
    return total


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--model", type=Path, help="a bf16 model's directory; by default a temporary one of 2 GB")
    parser.add_argument("--threads", default="2", help="of each layout, over both of its ranks")
    parser.add_argument("--concurrency", type=int, default=16)
    parser.add_argument("--tokens", type=int, default=48, help="of each answer")
    parser.add_argument("--rounds", type=int, default=4)
    args = parser.parse_args()
    common = [f"--threads={args.threads}", *PLAIN]
    os.environ["MILLRACE_LIBTORCH_ABOVE"] = "never"
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        model = args.model or folder / "model"
        if not args.model:
            subprocess.run([sys.executable, Path(__file__).with_name("random_moe.py"), model], check=True)
        nodes = {layout: start_node(stack, args.bin, model, common + flags) for layout, flags in LAYOUTS.items()}
        rates = in_turns(lambda node: decode(node, args.concurrency, args.tokens), nodes, args.rounds)
        print_rates(f"decode {args.concurrency}", rates)
        for name in nodes["data"].query("nodes show decode-1")["data_parallel"]["nodes"]:
            held = nodes["data"].query(f"nodes show {name}")["data_parallel"]
            share = held["expert_bytes"] / expert_bytes(model)
            print(f"{name}: {held['weight_bytes'] >> 20} MiB of weights, {share:.2f} of the experts' bytes")


if __name__ == "__main__":
    main()
