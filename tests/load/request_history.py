"""What the request history costs a turn, and how fast it is searched among many records.

Two gateways, one without a history, get the same turns in alternating rounds. Then the records of the one are copied
with new ids and earlier times, and `millctl` searches them.
"""

from __future__ import annotations

import contextlib
import sqlite3
import statistics
import sys
import time
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "agents")]

import client
import scripted
from cluster import Cluster
from rounds import argument_parser, head, row, spread
from turns import Conversations, Server, cpu_ms

TURN_TOKENS = 100_000
WRITE_INTERVAL_S = 1.0
# Ten million records span about twelve days at ten requests a second.
GAP_US = 100_000
COPY = """
WITH RECURSIVE numbers(n) AS (SELECT :count UNION ALL SELECT n - 1 FROM numbers WHERE n > 1)
INSERT INTO records SELECT :first - n * :gap, id_prefix, randomblob(16), {rest}
FROM numbers JOIN samples ON samples.rowid = n % (SELECT count(*) FROM samples) + 1
"""


def start(cluster: Cluster, model: Path, size: str) -> Server:
    served = f"--model={model} --served-model-name=model --dtype=f32"
    cluster.start_coordinators(1, f"{served} --request-history-size={size}")
    cluster.start_node("decode-1", f"{served} --checksum-engine=0 --speculative-tokens=0 --kv-blocks=20000")
    cluster.wait_until_ready()
    return Server(cluster.url, (cluster.named("coordinator")[0].pid,))


def turn_ms(server: Server, requests: list[bytes]) -> float:
    """The gateway's CPU time for a turn, with the write that follows."""
    before = cpu_ms(server.pids[0])
    for body in requests:
        client.send_ok(f"{server.url}/v1/chat/completions", body).read()
    time.sleep(1.5 * WRITE_INTERVAL_S)
    return (cpu_ms(server.pids[0]) - before) / len(requests)


def multiply(file: Path, count: int) -> str:
    """Adds so many records before the first, and gives the id of one in the middle."""
    with contextlib.closing(sqlite3.connect(file)) as database, database:
        database.execute("PRAGMA cache_size = -1000000")
        database.execute("CREATE TEMP TABLE samples AS SELECT * FROM records")
        columns = [column[1] for column in database.execute("PRAGMA table_info(records)")]
        [first] = database.execute("SELECT min(at_us) FROM records").fetchone()
        database.execute(COPY.format(rest=", ".join(columns[3:])), {"count": count, "first": first, "gap": GAP_US})
        middle = first - count // 2 * GAP_US
        return str(database.execute("SELECT id FROM requests WHERE at_us = ?", (middle,)).fetchone()[0])


def resident_mib(server: Server) -> int:
    status = Path(f"/proc/{server.pids[0]}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) >> 10


def search(cluster: Cluster, server: Server, known_id: str, middle_h: int) -> None:
    hour = f"--since {middle_h + 1}h --until {middle_h}h"
    head("millctl requests", "Records", "Seconds", "Gateway's memory, MiB")
    row("before", "", "", resident_mib(server))
    for words in [f"show {known_id}", f"list {hour} --limit 200", f"list {hour} --tenant default --limit 100000"]:
        times = []
        for _ in range(5):
            began = time.monotonic()
            text = cluster.millctl(f"requests {words} -o name")
            times.append(time.monotonic() - began)
        row(words, len(text.splitlines()), f"{statistics.median(times):.3f}", resident_mib(server))


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--records", type=int, default=10_000_000)
    parser.add_argument("--turns", type=int, default=100, help="of a round")
    parser.add_argument("--rounds", type=int, default=7)
    args = parser.parse_args()
    with Cluster(args.bin) as kept, Cluster(args.bin) as plain:
        model = scripted.Model(kept.folder / "model", 3 * TURN_TOKENS, None).folder
        servers = [start(kept, model, "20GiB"), start(plain, model, "0")]
        requests = list(Conversations(servers[0]).bodies("chat/completions", TURN_TOKENS, True, args.turns))
        times: dict[Server, list[float]] = {server: [] for server in servers}
        for number in range(args.rounds + 1):
            for server in servers[:: -1 if number % 2 else 1]:
                times[server].append(turn_ms(server, requests))

        # The first round fills the caches.
        with_history, without = (times[server][1:] for server in servers)
        head("A turn with the history, ms", "Without", "Ratio")
        medians = [f"{statistics.median(each):.2f}" for each in (with_history, without)]
        row(*medians, spread([own / other for own, other in zip(with_history, without)], 3))

        kept.processes["coordinator-1"].stop()
        kept.stop("coordinator-1")
        file = kept.folder / "coordinator-1/requests/history.sqlite"
        known_id = multiply(file, args.records)
        print(f"\n{file.stat().st_size / args.records:.0f} bytes a record")
        kept.restart_stopped()
        kept.wait_until_ready()
        server = Server(kept.url, (kept.named("coordinator")[0].pid,))
        search(kept, server, known_id, args.records * GAP_US // 2 // 3_600_000_000)


if __name__ == "__main__":
    main()
