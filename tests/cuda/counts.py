"""Counts what one engine step asks of a GPU, on the null device.

    counts.py MODEL... [--card L4] [--batches 1,8,64] [--context 40] [--calls] [-- NODE_FLAG...]

It needs MILLRACE_BIN, with the example `steps` built.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from null_device import environment

# Trace lines that are not calls of their own, or that report a call's failure.
NOT_CALLS = {"used", "captured", "replayed", "refused", "out-of-memory", "default-stream", "queue-full", "link"}
# Steps before the counted one, which upload blocks and capture graphs.
STEPS_BEFORE = 3


@dataclass
class Counts:
    """One step. `calls` has the words of each trace line."""

    calls: list[list[str]]
    # The most that the process has had on the device since the warm-up, with 600 MiB for the context.
    peak_bytes: int

    def of(self, *kinds: str) -> int:
        return sum(call[0] in kinds for call in self.calls)

    @property
    def launches(self) -> int:
        """Kernels that run, those in a graph too. `load_runs` is one block's upload, and does not count."""
        own = self.of("launch") - self.calls.count(["launch", "load_runs"])
        return own + sum(int(call[1]) for call in self.calls if call[0] == "replayed")

    @property
    def host_calls(self) -> int:
        """Launches of kernels and graphs, copies, events and waits."""
        return len(self.calls) - self.of(*NOT_CALLS)

    @property
    def blocking_uploads(self) -> int:
        return self.blocking("upload")

    @property
    def blocking_copies(self) -> int:
        return self.blocking("upload") + self.blocking("download")

    def blocking(self, kind: str) -> int:
        """LibTorch waits for the stream right after a blocking copy. The driver's own are marked."""
        pairs = zip(self.calls, [*self.calls[1:], []])
        waits = ["wait", "cudaStreamSynchronize"]
        return sum(call[0] == kind and (call[-1] == "blocking" or after == waits) for call, after in pairs)


class Engine:
    """The example `steps` on a null device."""

    def __init__(self, process: subprocess.Popen[str], traces: Path) -> None:
        self.process, self.trace = process, traces / str(process.pid)
        # The lines that have been read of each other rank's trace.
        self.read_lines: dict[Path, int] = {}
        self.read_bytes = self.used_bytes = self.peak_bytes = 0

    def open(self, model: Path) -> int:
        """Loads and warms up a model. Returns the tokens of the device's pool."""
        tokens = int(self.ask(f"open {model}"))
        self.counts()
        self.peak_bytes = self.used_bytes
        return tokens

    def step(self, *groups: tuple[int, int, int]) -> Counts:
        """One step of groups of (sequences, new tokens, cached tokens)."""
        self.ask(" ".join(",".join(map(str, group)) for group in groups))
        return self.counts()

    def decode(self, sequences: int, context: int = 40) -> Counts:
        """A decode step in the steady state."""
        return [self.step((sequences, 1, context + step)) for step in range(STEPS_BEFORE + 1)][-1]

    def ask(self, line: str) -> str:
        assert self.process.stdin and self.process.stdout
        print(line, file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        assert answer, f"the engine ended at: {line}"
        return answer

    def other_ranks(self) -> list[Counts]:
        """What each has done since the last call. A step has ended on all ranks when it is answered."""
        ranks = []
        for trace in sorted(set(self.trace.parent.glob("[0-9]*")) - {self.trace}):
            lines = trace.read_text().splitlines()
            ranks.append(Counts([line.split() for line in lines[self.read_lines.get(trace, 0) :]], 0))
            self.read_lines[trace] = len(lines)
        return ranks

    def counts(self) -> Counts:
        with self.trace.open("rb") as file:
            file.seek(self.read_bytes)
            calls = [line.split() for line in file.read().decode().splitlines()]
            self.read_bytes = file.tell()
        used = [self.used_bytes, *(int(call[1]) for call in calls if call[0] == "used")]
        self.used_bytes, self.peak_bytes = used[-1], max(self.peak_bytes, *used)
        counts = Counts(calls, self.peak_bytes)
        assert not counts.of("refused"), [call for call in calls if call[0] == "refused"]
        return counts


@contextlib.contextmanager
def engine(card: str, flags: str = "--kv-blocks=512") -> Iterator[Engine]:
    """An engine with these flags of a node, on a null device that poses as `card`."""
    with tempfile.TemporaryDirectory() as traces:
        steps = os.environ.get("MILLRACE_STEPS") or f"{os.environ['MILLRACE_BIN']}/examples/steps"
        command = [steps, "--device=cuda:0", *flags.split()]
        env = os.environ | environment(card, Path(traces))
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=env) as process:
            yield Engine(process, Path(traces))


def main() -> None:
    own, _, flags = " ".join(sys.argv[1:]).partition(" -- ")
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="+", type=Path)
    parser.add_argument("--card", default="H100", choices=["H100", "L4"])
    parser.add_argument("--batches", default="1,8,64")
    parser.add_argument("--context", type=int, default=40)
    parser.add_argument("--calls", action="store_true", help="list each step's calls")
    args = parser.parse_args(own.split())
    with engine(args.card, flags or "--kv-blocks=512") as running:
        for model in args.models:
            print(f"{model.name}: {running.open(model)} tokens of KV")
            for batch in map(int, args.batches.split(",")):
                step = running.decode(batch, args.context)
                print(
                    f"  batch {batch}: {step.launches} launches, {step.host_calls} host calls, {step.blocking_copies}",
                    f"blocking copies ({step.blocking_uploads} uploads), peak {step.peak_bytes / 2**20:.0f} MiB",
                )
                for call, count in Counter(" ".join(call) for call in step.calls if args.calls).most_common():
                    print(f"    {count:5} {call}")


if __name__ == "__main__":
    main()
