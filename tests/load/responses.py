"""The time that a chain of stored responses adds to the first token, and the space that it takes.

One request names the chain by `previous_response_id`, and another sends the same history itself. Both find their prompt
cached, so the difference is the store's. Exits with 1 if it is over 20 ms on a gateway that has served the chain.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

TINY = Path(__file__).resolve().parents[1] / "data" / "reranker-qwen3"
TEMPLATE = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}<assistant>"
QUESTION = "Turn {}: what drives the wheel of the mill, and what does the wheel drive in its turn?"
# The tokens of capital letters.
SAMPLING = {"model": "model", "temperature": 0, "allowed_token_ids": list(range(32, 58))}
OUTPUT_TOKENS = 16
ADDED_MS_MAX = 20


@contextlib.contextmanager
def cluster(binaries: Path, scratch: Path, store: str) -> Iterator[list[str]]:
    """Gives the addresses of three gateways, before a tiny model with a long context."""
    model, state, millctl = scratch / "model", scratch / "cluster", binaries / "millctl"
    shutil.copytree(TINY, model)
    config = json.loads((model / "config.json").read_text())
    (model / "config.json").write_text(json.dumps({**config, "max_position_embeddings": 131072}))
    words = [millctl, "local", "up", "--model", model, "--dir", state, "--http", "127.0.0.1:0"]
    words += ["--chat-template", TEMPLATE, "--response-store", store, "--prefill", "0", "--decode", "1"]
    words += ["--kv-blocks", "16384", "--threads", "1"]
    with subprocess.Popen(list(map(str, words)), stdout=subprocess.PIPE, text=True) as up:
        try:
            if not (up.stdout and up.stdout.readline().startswith("ready ")):
                sys.exit("the cluster did not start")
            status = subprocess.check_output([millctl, "cluster", "status", "-o", "json", "--dir", state])
            yield [member["http"] for member in json.loads(status)["members"]]
        finally:
            up.terminate()


def ask(gateway: str, **fields: object) -> tuple[float, dict[str, Any]]:
    """Milliseconds to the first event, which comes with the first token, and the finished response."""
    body = json.dumps({**SAMPLING, "stream": True, **fields})
    with contextlib.closing(http.client.HTTPConnection(gateway, timeout=600)) as connection:
        connection.connect()
        start = time.perf_counter()
        connection.request("POST", "/v1/responses", body)
        reply = connection.getresponse()
        first = reply.readline()
        elapsed_ms = 1000 * (time.perf_counter() - start)
        text = (first + reply.read()).decode()
    if reply.status != 200:
        sys.exit(f"{reply.status}: {text}")
    return elapsed_ms, json.loads(text.rsplit("data: ", 1)[1])["response"]


def build_chain(gateway: str, length: int, folder: Path) -> tuple[str, list[dict[str, str]]]:
    """Returns the last id and the history. Prints the space that the chain takes if it is in `folder`."""
    previous, history = "", []
    for turn in range(1, length + 1):
        question = QUESTION.format(turn)
        _, response = ask(gateway, input=question, previous_response_id=previous, max_output_tokens=OUTPUT_TOKENS)
        if not response["store"]:
            sys.exit(f"not stored: {response['millrace_store_error']}")
        previous, answer = response["id"], response["output"][0]["content"][0]["text"]
        history += [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        if folder.exists() and turn in (length // 4, length // 2, length):
            size = sum(path.stat().st_size for path in folder.rglob("resp_*"))
            print(f"{turn} responses take {size} bytes, {size // turn} each", flush=True)
    return previous, history


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="folder of the programs")
    parser.add_argument("--length", type=int, default=200, help="responses in the chain")
    parser.add_argument("--repeats", type=int, default=30)
    parser.add_argument("--store", help="s3://BUCKET, with the AWS_* variables set; a temporary folder by default")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch, "responses")
        with cluster(args.bin, Path(scratch), args.store or str(folder)) as (gateway, *others):
            previous, history = build_chain(gateway, args.length, folder)
            question = {"role": "user", "content": "And then?"}

            def added_ms(gateway: str) -> tuple[float, float]:
                once = {"store": False, "max_output_tokens": 1}
                plain_ms, plain = ask(gateway, input=[*history, question], **once)
                chained_ms, chained = ask(gateway, input=[question], previous_response_id=previous, **once)
                if plain["usage"]["input_tokens"] != chained["usage"]["input_tokens"]:
                    sys.exit("the two prompts differ")
                return chained_ms - plain_ms, plain_ms

            for each in (gateway, *others):
                _, warm = ask(each, input=[*history, question], store=False, max_output_tokens=1)
            added, plain = map(statistics.median, zip(*[added_ms(gateway) for _ in range(args.repeats)]))
            cold = ", ".join(f"{added_ms(other)[0]:.1f}" for other in others)
    print(f"TTFT with the history of {warm['usage']['input_tokens']} tokens in the request: {plain:.1f} ms")
    print(f"A chain of {args.length} adds {added:.1f} ms (median of {args.repeats})")
    print(f"On gateways that have never read it, it adds {cold} ms")
    if added > ADDED_MS_MAX:
        sys.exit(f"the chain adds over {ADDED_MS_MAX} ms")


if __name__ == "__main__":
    main()
