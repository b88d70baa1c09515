"""Speed and peak memory of a model on two CPU ranks, relative to one process with as many threads.

Starts three aggregated clusters (one rank, tensor parallel, pipeline parallel) and measures them in turn.
"""

from __future__ import annotations

import contextlib
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from rounds import argument_parser, in_turns, print_rates
from speed import PLAIN, decode, prefill, ranks, start_node

SPLITS = {"one process": [], "tensor": ["--tensor-parallel-size", "2"], "pipeline": ["--pipeline-parallel-size", "2"]}


def peak_mib(pid: int) -> int:
    """Pages of the shared KV pool count for each rank that has touched them."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-1.7B-Instruct")
    parser.add_argument("--threads", default="2", help="of each node, over all its ranks")
    parser.add_argument("--rounds", type=int, default=2)
    args = parser.parse_args()
    common = ["--threads", args.threads, *PLAIN]
    os.environ["MILLRACE_LIBTORCH_ABOVE"] = "never"
    with contextlib.ExitStack() as stack:
        nodes = {split: start_node(stack, args.bin, args.model, common + flags) for split, flags in SPLITS.items()}
        unstaged = {split: node for split, node in nodes.items() if split != "pipeline"}
        print_rates("prefill 512", in_turns(prefill, unstaged, args.rounds))
        print_rates("decode 8", in_turns(lambda node: decode(node, 8, 20), nodes, args.rounds))
        for split, node in nodes.items():
            print(f"peak memory by rank, {split}: {', '.join(f'{peak_mib(pid)} MiB' for pid in ranks(node))}")


if __name__ == "__main__":
    main()
