"""The time that a chain of stored responses adds to the first token, and the space that it takes.

One request names the chain by `previous_response_id`, and another sends the same history itself. Both find their prompt
cached, so the difference is the store's. Exits with 1 if it is over 20 ms on a gateway that has served the chain.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import Cluster, copy_model
from rounds import argument_parser

TEMPLATE = "{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}<assistant>"
QUESTION = "Turn {}: what drives the wheel of the mill, and what does the wheel drive in its turn?"
# The tokens of capital letters.
SAMPLING = {"model": "model", "temperature": 0, "allowed_token_ids": list(range(32, 58))}
OUTPUT_TOKENS = 16
ADDED_MS_MAX = 20
NODE = ["--prefill", "0", "--decode", "1", "--kv-blocks", "16384", "--threads", "1"]


def ask(gateway: str, **fields: object) -> tuple[float, dict[str, Any]]:
    """Milliseconds to the first event, which comes with the first token, and the finished response."""
    body, start = json.dumps({**SAMPLING, "stream": True, **fields}).encode(), time.perf_counter()
    with client.send_ok(f"http://{gateway}/v1/responses", body) as reply:
        first = reply.readline()
        elapsed_ms = 1000 * (time.perf_counter() - start)
        text = (first + reply.read()).decode()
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
    parser = argument_parser(__doc__)
    parser.add_argument("--length", type=int, default=200, help="responses in the chain")
    parser.add_argument("--repeats", type=int, default=30)
    parser.add_argument("--store", help="s3://BUCKET, with the AWS_* variables set; a temporary folder by default")
    args = parser.parse_args()
    with Cluster(args.bin) as cluster:
        folder, model = cluster.folder / "responses", copy_model(cluster.folder / "model", 131072, "reranker-qwen3")
        cluster.up(model, [*NODE, "--chat-template", TEMPLATE, "--response-store", args.store or folder])
        gateway, *others = (member["http"] for member in cluster.query("cluster status")["members"])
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
