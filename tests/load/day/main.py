"""A cluster's day in about 40 minutes: agents, chats and batches, while an operator does every routine job.

Two tenants use two models on unlike mock nodes, behind a proxy and three gateways. Agents replay recorded sessions, and
one client reads nothing for minutes. `millctl doctor` runs after each job and during each fault. Afterwards new
prompts fill the gateways' caches, until their memory is level.

It exits with 1 if a request fails or is wrong, if more than 1 % of the history is computed again, if `doctor` misses a
fault or has a false finding, or if a process keeps growing. It needs a C compiler, and `unshare` for two file systems.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1]), str(Path(__file__).resolve().parents[2] / "harness")]

import client
import jobs
from deployment import NODES, TENANTS, Deployment, Node, Usage
from rounds import argument_parser, head, row
from traffic import END, Chat, Record, Traffic, letters, read_sessions

LOSS_MAX = 0.01
# Memory is level when no gateway has grown by this share in so many minutes.
GROWTH_MAX, LEVEL_MINUTES = 0.02, 3
FILL_CLIENTS, FILL_PROMPT_TOKENS = 16, 2048


def run_jobs(cluster: Deployment, args: argparse.Namespace) -> list[str]:
    """Prints the results, and returns what is wrong."""
    traffic = Traffic(cluster, read_sessions(args.traces / "claude_code_sessions.csv"), args.seed)
    operator = jobs.Operator(traffic, args.rest)
    starts = []
    traffic.start(args.agents)
    try:
        for job in args.jobs.split():
            starts.append(time.monotonic())
            print(f"{(starts[-1] - starts[0]) / 60:.0f} min: {job}", flush=True)
            operator.run(job)
        print(cluster.millctl("cache report --model large"))
    finally:
        traffic.finish()
        lines = (json.dumps({**dataclasses.asdict(record), "answer": None}) for record in traffic.records)
        (args.out / "requests.jsonl").write_text("".join(f"{line}\n" for line in lines))

    records = traffic.records
    columns = ("Requests", "Failed", "Median TTFT, s", "Worst TTFT, s", "History, tokens", "Computed again")
    head("Job", *columns)
    for job, start, end in zip(operator.done, starts, [*starts[1:], time.monotonic()]):
        summarise(job, [record for record in records if start <= record.sent < end])
    head("Kind", *columns)
    for kind in sorted({record.kind for record in records}):
        summarise(kind, [record for record in records if record.kind == kind])
    loss = summarise("all", records)

    complaints = [*operator.complaints, *(f"{record.kind}: {record.error}" for record in records if record.error)]
    if loss > LOSS_MAX:
        complaints.append(f"{loss:.2%} of the history was computed again")
    return complaints


def summarise(name: str, records: list[Record]) -> float:
    """Prints a row, and returns the share of the history that was computed again."""
    ttfts = sorted(record.ttft_s for record in records if record.ttft_s and record.kind != "unread") or [0]
    known = sum(record.known_tokens for record in records)
    loss = sum(record.lost_tokens for record in records) / max(known, 1)
    failed = sum(bool(record.error) for record in records)
    row(name, len(records), failed, f"{ttfts[len(ttfts) // 2]:.1f}", f"{ttfts[-1]:.1f}", f"{known:,}", f"{loss:.2%}")
    return loss


def fill_caches(cluster: Deployment, minutes_max: int) -> list[str]:
    """At the day's rate they would take many hours to fill. So one node without a step time answers new prompts."""
    cluster.add_node("decode-fast", Node(model="small", disk="", slowdown=0))
    cluster.await_ready("decode-fast")
    for name in NODES:
        cluster.terminate(name)
    is_over = threading.Event()

    def send(number: int) -> int:
        chance, count = random.Random(number), 0
        body = letters(chance, FILL_PROMPT_TOKENS)
        while not is_over.is_set():
            chat = Chat("fill", letters(chance, 16) + body + END, 1, "small")
            client.ask(f"{cluster.url}/v1/chat/completions", chat.body(), client.bearer(cluster.keys[TENANTS[0]]))
            count += 1
        return count

    minutes: list[dict[str, Usage]] = []
    head("Minute", *(f"{name}: MiB, files, threads" for name in cluster.processes))
    with ThreadPoolExecutor(FILL_CLIENTS) as pool:
        counts = pool.map(send, range(FILL_CLIENTS))
        try:
            while len(minutes) <= minutes_max and growing(minutes):
                time.sleep(60 if minutes else 0)
                minutes.append({name: cluster.usage(name) for name in cluster.processes})
                row(len(minutes) - 1, *(f"{u.memory_mib:.0f}, {u.files}, {u.threads}" for u in minutes[-1].values()))
        finally:
            is_over.set()
        print(f"\n{sum(counts):,} prompts of {FILL_PROMPT_TOKENS} tokens")
    return [f"the memory of {name} is not level" for name in growing(minutes)]


def growing(minutes: list[dict[str, Usage]]) -> list[str]:
    if len(minutes) <= LEVEL_MINUTES:
        return list(jobs.VOTERS)
    before, now = minutes[-1 - LEVEL_MINUTES], minutes[-1]
    return [name for name in jobs.VOTERS if now[name].memory_mib > (1 + GROWTH_MAX) * before[name].memory_mib]


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--traces", type=Path, required=True, help="folder of claude_code_sessions.csv")
    parser.add_argument("--out", type=Path, required=True, help="folder for the logs and the requests' records")
    parser.add_argument("--jobs", default=jobs.ALL, help="in their order (default: %(default)s)")
    parser.add_argument("--agents", type=int, default=20)
    parser.add_argument("--rest", type=float, default=60, help="seconds after each job")
    parser.add_argument("--slowdown", type=int, default=3, help="of steps and links, so that two cores keep up")
    parser.add_argument("--fill-minutes", type=int, default=60, help="the longest wait for level memory; 0 skips it")
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    if unknown := set(args.jobs.split()) - set(jobs.ALL.split()):
        parser.error(f"no job {', '.join(sorted(unknown))}; choose from {jobs.ALL}")

    # The small file systems exist only in a mount namespace of this process.
    if not os.environ.pop("DAY_IS_UNSHARED", ""):
        unshare = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--map-root-user"])]
        os.execvpe("unshare", [*unshare, sys.executable, "-Bu", *sys.argv], {**os.environ, "DAY_IS_UNSHARED": "1"})

    args.out.mkdir(parents=True, exist_ok=True)
    with Deployment(args.bin, args.out, args.slowdown) as cluster:
        cluster.start()
        complaints = run_jobs(cluster, args) if args.jobs else []
        if args.fill_minutes:
            complaints += fill_caches(cluster, args.fill_minutes)
    sys.exit("\n".join(complaints) or None)


if __name__ == "__main__":
    main()
