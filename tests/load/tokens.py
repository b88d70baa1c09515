"""The CPU time of a streamed token in the proxy and the gateway, by the number of streams.

With --dynamo, Dynamo's frontend serves the same streams in alternating rounds. Its mock worker's speed is adjusted
until both have about the same rate.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "agents")]

import pressure
import scripted
from cluster import Cluster
from rounds import argument_parser, head, row
from turns import Server, cells, cpu_ms, dynamo_frontend, start_millrace

# Of all streams together. They must fit in the node's KV pool.
OUTPUT_TOKENS = 800_000
STREAM_TOKENS_MAX = 30_000
# The rates count as equal within this factor.
RATE_TOLERANCE = 1.1
CALIBRATIONS_MAX = 4


class Stream(asyncio.Protocol):
    """Counts events without parsing them, so that the client takes little of the machine."""

    events = 0

    def data_received(self, data: bytes) -> None:
        self.events += data.count(b"data: ")


@dataclass(frozen=True)
class Sample:
    tokens_per_s: float
    # For each of the server's processes.
    token_us: list[float]


async def sample(server: Server, count: int, seconds: float) -> Sample:
    host, port = server.url.removeprefix("http://").rstrip("/").split(":")
    streams = []
    output_tokens = min(OUTPUT_TOKENS // count, STREAM_TOKENS_MAX)
    with contextlib.ExitStack() as connections:
        for number in range(count):
            body = json.dumps(pressure.chat(number, 16, output_tokens, model="model", stream=True))
            headers = f"host: {host}\r\ncontent-type: application/json\r\ncontent-length: {len(body)}"
            transport, stream = await asyncio.get_running_loop().create_connection(Stream, host, int(port))
            connections.callback(transport.abort)
            transport.write(f"POST /v1/chat/completions HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode())
            streams.append(stream)
        while any(stream.events < 3 for stream in streams):
            await asyncio.sleep(0.1)

        began = time.monotonic()
        cpu_before = [cpu_ms(pid) for pid in server.pids]
        events_before = sum(stream.events for stream in streams)
        await asyncio.sleep(seconds)
        tokens = sum(stream.events for stream in streams) - events_before
        token_us = [1000 * (cpu_ms(pid) - before) / tokens for pid, before in zip(server.pids, cpu_before)]
        return Sample(tokens / (time.monotonic() - began), token_us)


def measure(server: Server, count: int, seconds: float) -> Sample:
    result = asyncio.run(asyncio.wait_for(sample(server, count, seconds), 120 + seconds))
    # The server cancels the streams.
    time.sleep(1)
    return result


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--streams", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--rate", type=int, default=5000, help="tokens a second of all streams")
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--dynamo", metavar="PYTHON", help="of an environment with ai-dynamo")
    args = parser.parse_args()
    pressure.allow_many_files()

    head("Streams", "Tokens/s", "Proxy, us", "Gateway, us", "Mock node, us", "Dynamo's frontend, us", "Ratio")
    for count in args.streams:
        with Cluster(args.bin) as cluster, contextlib.ExitStack() as peer:
            model = scripted.Model(cluster.folder / "model", 2 * STREAM_TOKENS_MAX, None, heads=16).folder
            engine = f"--checksum-engine {10**6 // args.rate} --max-num-seqs 4096 --max-num-batched-tokens 8192"
            servers = [start_millrace(cluster, model, True, engine)]
            rate = measure(servers[0], count, args.seconds).tokens_per_s

            speedup = 30 / count
            for _ in range(CALIBRATIONS_MAX if args.dynamo else 0):
                peer.close()
                servers[1:] = [peer.enter_context(dynamo_frontend(cluster, args.dynamo, model, speedup))]
                factor = rate / measure(servers[1], count, args.seconds).tokens_per_s
                speedup *= factor
                if 1 / RATE_TOLERANCE <= factor <= RATE_TOLERANCE:
                    break

            samples: dict[Server, list[Sample]] = {server: [] for server in servers}
            for number in range(args.rounds):
                for server in servers[:: -1 if number % 2 else 1]:
                    samples[server].append(measure(server, count, args.seconds))
            rates = [f"{statistics.median(each.tokens_per_s for each in own):,.0f}" for own in samples.values()]
            row(f"{count:,}", "; ".join(rates), *cells(*([each.token_us for each in own] for own in samples.values())))


if __name__ == "__main__":
    main()
