"""Speed of a node with all threads, relative to one with a single thread, on a host that it shares.

Starts two aggregated clusters and measures them in turn, beside each number of busy processes.
With --cgroup, both nodes move into a control group that you have made and given a CPU quota.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

from rounds import argument_parser, in_turns, print_rates
from speed import PLAIN, decode, prefill, ranks, start_node


@contextlib.contextmanager
def busy(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for _ in range(count):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(process.kill)
        yield


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--threads", type=int, default=len(os.sched_getaffinity(0)))
    parser.add_argument("--busy", type=int, nargs="+", default=[0, 1, 2, 4], help="numbers of busy processes")
    parser.add_argument("--cgroup", type=Path, help="directory of the control group")
    parser.add_argument("--rounds", type=int, default=5)
    args = parser.parse_args()
    with contextlib.ExitStack() as stack:
        nodes = {
            name: start_node(stack, args.bin, args.model, [*PLAIN, f"--threads={count}"])
            for name, count in {"one thread": 1, "all threads": args.threads}.items()
        }
        for pid in [pid for node in nodes.values() for pid in ranks(node)] if args.cgroup else []:
            (args.cgroup / "cgroup.procs").write_text(str(pid))
        for count in args.busy:
            with busy(count):
                print_rates(f"{count} busy, decode 1", in_turns(lambda node: decode(node, 1, 96), nodes, args.rounds))
                print_rates(f"{count} busy, prefill 512", in_turns(prefill, nodes, args.rounds))


if __name__ == "__main__":
    main()
