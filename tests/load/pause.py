"""Simulated TTFT of new questions with and without prefill during the pause, on agent sessions that lose reasoning.

The cluster is that of `session_curve.py`.
"""

from __future__ import annotations

import argparse
import json
import shlex
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import reasoning_traces
from reasoning_traces import FIRST, QUESTION, Turn
from rounds import argument_parser, head, row
from session_curve import ARMS, CLUSTER
from session_tables import NODE_LINE
from session_traces import SOURCE

TRACE_BLOCK_TOKENS = 512
TURNS = 20
PROMPT_TOKENS_MAX = 131_000


def chosen_sessions(folder: Path) -> list[list[Turn]]:
    """The first turns of the sessions that stay within the model's context for so long."""
    sessions = [turns[:TURNS] for turns in reasoning_traces.read(folder, TRACE_BLOCK_TOKENS, TURNS)]
    return [turns for turns in sessions if all(t.input_length + t.output_length < PROMPT_TOKENS_MAX for t in turns)]


def simulate(args: argparse.Namespace, arm: str, users: int, is_on: bool) -> None:
    """Runs one cell, and prints its row."""
    sessions = chosen_sessions(args.traces)[: args.sessions]
    folder = args.out / f"{arm}-{users}-{'on' if is_on else 'off'}"
    folder.mkdir(parents=True, exist_ok=True)
    trace = folder / "trace.jsonl"
    trace.write_text(reasoning_traces.text(sessions, ARMS[arm].pause_max_s))
    flags = f"{CLUSTER} {ARMS[arm].flags} --max-concurrency {users} --set cache.pause_prefill={json.dumps(is_on)}"
    words = [str(args.bin / "millload"), "simulate", str(trace), *shlex.split(f"{flags} {args.flags}")]
    done = subprocess.run([*words, "--out", str(folder)], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{shlex.join(words)} exited with {done.returncode}:\n{done.stderr}")
    (folder / "report.txt").write_text(done.stdout)
    result = json.loads((folder / "result.json").read_text())
    classes = [goodput["class"] for goodput in result["goodput"]]
    ttfts_s: dict[str, list[float]] = {name: [] for name in classes}
    for line in (folder / "requests.jsonl").read_text().splitlines():
        record = json.loads(line)
        if record.get("first_ns"):
            ttfts_s[classes[record["class"]]].append((record["first_ns"] - record["due_ns"]) / 1e9)
    questions = ttfts_s[QUESTION]
    others = [ttft for name, ttfts in ttfts_s.items() if name not in (FIRST, QUESTION) for ttft in ttfts]
    row(
        arm,
        str(users),
        "On" if is_on else "Off",
        str(len(questions)),
        f"{statistics.mean(questions):.2f}, {statistics.median(questions):.2f}",
        f"{statistics.mean(others):.2f}",
        f"{result['times']['tpot']['mean']:.1f}",
        f"{result['served']['attainment']:.1%}",
        f"{sum(int(tokens) for _, tokens, _ in NODE_LINE.findall(done.stdout)) / 1e6:.2f}",
    )


def main() -> None:
    parser = argument_parser(__doc__)
    add = parser.add_argument
    add("--traces", type=Path, required=True, help=f"folder of {SOURCE}")
    add("--out", type=Path, required=True, help="folder for each run's report")
    add("--arms", nargs="+", choices=ARMS, default=["capped"], help="the clusters of session_curve.py")
    add("--open", nargs="+", type=int, default=[20, 48], metavar="N", help="sessions that are open at a time")
    add("--sessions", type=int, help="the first so many sessions; by default all")
    add("--flags", default="", help="more flags for `millload simulate`")
    args = parser.parse_args()
    questions = ["Questions", "Their TTFT, s: mean, median"]
    head("Arm", "Open", "Prefill", *questions, "Tool turns' TTFT, s", "TPOT, ms", "Within the SLO", "Million tokens")
    for arm in args.arms:
        for users in args.open:
            for is_on in (False, True):
                simulate(args, arm, users, is_on)


if __name__ == "__main__":
    main()
