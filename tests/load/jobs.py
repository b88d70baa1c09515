"""A job of the Batch API on `millctl serve` with a mock engine.

The job and `millctl run-batch` answer files of the same size in alternating rounds. Then chats are timed alone and
beside a job, and a start and a request are timed with few and with many stored items.
"""

from __future__ import annotations

import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
import pressure
from batch_api import CHAT, BatchApi, lines_of
from cluster import Cluster, wait_for
from rounds import argument_parser, head, row, spread

POLL_S = 0.2
WAIT_MAX_S = 3600


def input_file(first_seed: int, lines: int) -> bytes:
    return lines_of(pressure.chat(first_seed + number, 100, 8) for number in range(lines))


def seconds(action: Callable[[], object]) -> float:
    began = time.monotonic()
    action()
    return time.monotonic() - began


def resident_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmRSS:")[2].split()[0]) >> 10


def run_job(cluster: Cluster, content: bytes, memory: list[int]) -> None:
    """From the upload to the last result. It appends samples of the gateway's memory."""
    api, gateway = BatchApi(cluster.url), cluster.query("cluster status")["members"][0]["pid"]
    memory.append(resident_mib(gateway))
    with pressure.repeatedly(lambda: memory.append(resident_mib(gateway)), POLL_S):
        batch = api.create(content)
        while not (ended := api.ended(batch)):
            time.sleep(POLL_S)
        assert len(api.rows(ended["output_file_id"])) == content.count(b"\n"), ended


def compare_throughput(cluster: Cluster, lines: int, rounds: int) -> None:
    head("Round", "Job, lines a second", "run-batch", "Ratio", "Gateway's MiB before the job", "At its peak")
    for number in range(rounds):
        source = cluster.folder / f"input-{number}.jsonl"
        source.write_bytes(input_file(2 * number * lines, lines))
        memory: list[int] = []
        job = partial(run_job, cluster, input_file((2 * number + 1) * lines, lines), memory)
        command = partial(cluster.millctl, f"run-batch -i {source} -o {source}.out")

        if number % 2:
            command_s, job_s = seconds(command), seconds(job)
        else:
            job_s, command_s = seconds(job), seconds(command)
        rates = [f"{lines / time_s:.0f}" for time_s in (job_s, command_s)]
        row(number + 1, *rates, f"{command_s / job_s:.2f}", memory[0], max(memory))


def chat_p99_ms(cluster: Cluster, first_seed: int) -> float:
    def first_token_s(seed: int) -> float:
        time.sleep(0.05)
        return seconds(lambda: client.ask(cluster.url + CHAT, pressure.chat(seed, 400, 1)))

    with ThreadPoolExecutor(2) as pool:
        times = list(pool.map(first_token_s, range(first_seed, first_seed + 300)))
    return 1000 * statistics.quantiles(times, n=100)[-1]


def compare_chats(cluster: Cluster, lines: int) -> None:
    api = BatchApi(cluster.url)
    alone = chat_p99_ms(cluster, 10**7)
    batch = api.create(input_file(10**8, lines))
    wait_for("a result", lambda: api.completed(batch))
    beside = chat_p99_ms(cluster, 10**9)
    assert not api.ended(batch), "the job must outlast the chats, so raise --lines"
    api.ask(f"batches/{batch}/cancel", {})
    wait_for("the job's end", lambda: api.ended(batch), limit_s=WAIT_MAX_S)

    head("A chat's p99 TTFT alone, ms", "Beside a job", "Ratio")
    row(f"{alone:.0f}", f"{beside:.0f}", f"{beside / alone:.2f}")


def compare_stores(cluster: Cluster, model: Path, items: int) -> None:
    def add(number: int) -> None:
        api = BatchApi(cluster.url)
        api.ask("conversations", {"items": [{"role": "user", "content": "Hi"}]})
        batch = api.create(input_file(number, 1))
        wait_for("the job's end", lambda: api.ended(batch))

    head("Jobs, and as many conversations", "Start, s", "A turn of a conversation, ms")
    for before, count in (0, items), (items, 10 * items):
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(add, range(before, count)))
        cluster.stop("millctl")
        start_s = seconds(lambda: pressure.serve(cluster, model, "--checksum-engine 0"))

        api = BatchApi(cluster.url)
        bodies = [
            {"conversation": api.ask("conversations", {})["id"], "input": "Hi", "max_output_tokens": 1}
            for _ in range(50)
        ]
        times = [1000 * seconds(partial(api.ask, "responses", body)) for body in bodies]
        row(count, f"{start_s:.2f}", spread(times, 1))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--lines", type=int, default=50_000)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--items", type=int, default=200)
    parser.add_argument("--token-us", type=int, default=5, help="the mock engine's time for a token")
    args = parser.parse_args()
    with Cluster(args.bin) as cluster:
        model = pressure.wide_model(cluster.folder / "model")
        pressure.serve(cluster, model, f"--checksum-engine {args.token_us} --kv-blocks 20000 --max-num-seqs 256")
        compare_throughput(cluster, args.lines, args.rounds)
        compare_chats(cluster, args.lines)
        compare_stores(cluster, model, args.items)


if __name__ == "__main__":
    main()
