"""Simulated tokens computed and states stored by hybrid models, on agent sessions whose template drops reasoning.

One node has a pool that is full and a disk with room, so a hit needs a window or a state that the node chose to keep.
Two caches without bounds are worked out from the same trace: one keeps every state, and one the state at the end of
each prompt.
"""

from __future__ import annotations

import argparse
import json
import re
import shlex
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import reasoning_traces
from reasoning_traces import Turn
from rounds import argument_parser, head, row
from session_traces import SOURCE, SOURCE_BLOCK_TOKENS

CLUSTER = (
    f"--trace-block {SOURCE_BLOCK_TOKENS} --block-tokens 64 --max-concurrency 8 --kv-disk-size 30TB --kv-write-delay 0"
)
ARMS = {"Breakpoints": "", "Token ids": "--no-breakpoints"}
PAUSE_MAX_S = 10
PREFILL_TOKENS = re.compile(r"^decode-1 +\S+ % +\d+ +(\d+)", re.MULTILINE)
STORED_GB = re.compile(r"^simulated windows and states on disks at the end: (\S+) GB", re.MULTILINE)


@dataclass(frozen=True)
class Model:
    name: str
    block_tokens: int
    # The blocks whose windows a hit needs, and the bytes of one block in the windowed layers and in the others.
    hit_blocks: int
    window_bytes: int
    bare_bytes: int

    def pool_flags(self) -> str:
        """A pool of 600,000 tokens without their windows, which is about what the open sessions need."""
        blocks = 600_000 * self.bare_bytes // (self.bare_bytes + self.window_bytes) // self.block_tokens
        return f"--num-gpu-blocks-override {blocks} --kv-host-size 0"


# A token takes 4 KiB in a layer of Qwen3.5, 8 KiB in one of Gemma 3 and 2 KiB in one of gpt-oss.
MODELS = [
    Model("qwen3.5-9b", 576, 1, 24 * 576 * 4096, 8 * 576 * 4096),
    Model("gemma-3-12b", 64, 16, 40 * 64 * 8192, 8 * 64 * 8192),
    Model("gpt-oss-20b", 64, 2, 12 * 64 * 2048, 12 * 64 * 2048),
]


@dataclass(frozen=True)
class Cache:
    computed_tokens: int
    state_bytes: float


def chain(turn: Turn, model: Model) -> list[int]:
    """The model's whole blocks of a prompt. Each is named by the hash id with which it ends."""
    step = model.block_tokens // SOURCE_BLOCK_TOKENS
    return turn.hash_ids[step - 1 : turn.input_length // SOURCE_BLOCK_TOKENS : step]


def unbounded(sessions: list[list[Turn]], model: Model, keeps_every_state: bool) -> Cache:
    """A cache of prompts that never evicts. Unless it keeps every state, it keeps those at each prompt's end."""
    states: set[int] = set()
    computed = 0
    for turns in sessions:
        for turn in turns:
            own = chain(turn, model)
            hit = (turn.input_length - 1) // model.block_tokens
            while hit and not states.issuperset(own[max(0, hit - model.hit_blocks) : hit]):
                hit -= 1
            computed += turn.input_length - hit * model.block_tokens
            states.update(own if keeps_every_state else own[-model.hit_blocks :])
    return Cache(computed, len(states) * model.window_bytes)


def simulate(args: argparse.Namespace, model: Model, arm: str) -> Cache:
    folder = args.out / f"{model.name}-{arm.lower().replace(' ', '-')}"
    flags = shlex.split(f"--model {model.name} {CLUSTER} {model.pool_flags()} {ARMS[arm]} {args.flags}")
    words = list(map(str, [args.bin / "millload", "simulate", args.out / "trace.jsonl", *flags, "--out", folder]))
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    computed = PREFILL_TOKENS.search(done.stdout)
    stored = STORED_GB.search(done.stdout)
    if done.returncode or not computed or not stored:
        sys.exit(f"{shlex.join(words)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    (folder / "report.txt").write_text(done.stdout)
    served = json.loads((folder / "result.json").read_text())["served"]
    if served["completed"] != served["requests"]:
        sys.exit(f"{folder}: only {served['completed']} of {served['requests']} turns were answered")
    return Cache(int(computed[1]), float(stored[1]) * 1e9)


def arguments() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    names = [model.name for model in MODELS]
    add("--traces", type=Path, required=True, help=f"folder of {SOURCE}")
    add("--out", type=Path, required=True, help="folder for the trace and for each run's report")
    add("--sessions", type=int, default=40, help="the first so many sessions of the table")
    add("--models", nargs="+", choices=names, default=names, help="the models to simulate")
    add("--flags", default="", help="more flags for `millload simulate`")
    args = parser.parse_args()
    if args.sessions < 1:
        parser.error("--sessions must be at least 1")
    return args


def main() -> None:
    args = arguments()
    sessions = reasoning_traces.read(args.traces, SOURCE_BLOCK_TOKENS)[: args.sessions]
    args.out.mkdir(parents=True, exist_ok=True)
    (args.out / "trace.jsonl").write_text(reasoning_traces.text(sessions, PAUSE_MAX_S))
    turns = [turn for session in sessions for turn in session]
    questions = sum(turn.cls == reasoning_traces.QUESTION for turn in turns)
    print(f"Simulated. {len(sessions)} sessions have {len(turns):,} turns, of which {questions} are new questions.")
    head("Model", "Kept", "Million tokens computed", "/ every state", "GB of states", "/ each turn")
    for model in MODELS:
        if model.name not in args.models:
            continue
        every_state = unbounded(sessions, model, keeps_every_state=True)
        each_turn = unbounded(sessions, model, keeps_every_state=False)
        caches = {"Every state": every_state, "Each turn": each_turn}
        caches.update({arm: simulate(args, model, arm) for arm in ARMS})
        for name, cache in caches.items():
            row(
                model.name,
                name,
                f"{cache.computed_tokens / 1e6:.2f}",
                f"{cache.computed_tokens / every_state.computed_tokens:.3f}",
                f"{cache.state_bytes / 1e9:.1f}",
                f"{cache.state_bytes / each_turn.state_bytes:.2f}",
            )


if __name__ == "__main__":
    main()
