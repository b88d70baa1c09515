"""The scripted agent with a real SDK and its default timeouts and retries. It ends with its standard input.

It prints a line of JSON for each turn, and fails if the SDK gives up or an answer is not the mock engine's. No SDK
repeats a stream that breaks after it has begun, so the agent sends that turn once more, as coding agents do.
"""

from __future__ import annotations

import argparse
import json
import select
import sys
import time
from pathlib import Path
from typing import Any, Iterator

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import httpx2
import mock_answers
import mock_model
import mock_text
from scripted_agent import Agent, Script

# Few, because the mock engine hashes the whole history for each.
ANSWER_TOKENS = 8


class Conversation:
    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.messages: list[Any] = []
        # When each HTTP request of this turn was sent.
        self.requests: list[float] = []
        self.session = {"x-session-id": f"agent-{args.seed}"}
        self.sdk: Any = __import__(args.sdk)
        http = self.sdk.DefaultHttpxClient(event_hooks={"request": [self.count_request]})
        if args.sdk == "openai":
            self.client = self.sdk.OpenAI(base_url=f"{args.url}/v1", api_key=args.key, http_client=http)
        else:
            self.client = self.sdk.Anthropic(base_url=args.url, api_key=args.key, http_client=http)

    def count_request(self, _: object) -> None:
        self.requests.append(time.monotonic())

    def send(self) -> Any:
        body = {"model": mock_model.NAME, "messages": self.messages, "max_tokens": ANSWER_TOKENS}
        options = {"stream": self.args.stream, "extra_body": {"temperature": 0}, "extra_headers": self.session}
        endpoint = self.client.chat.completions if self.args.sdk == "openai" else self.client.messages
        return endpoint.create(**body, **options)

    def pieces(self, reply: Any) -> Iterator[str]:
        if self.args.sdk == "openai" and self.args.stream:
            yield from (choice.delta.content or "" for chunk in reply for choice in chunk.choices)
        elif self.args.sdk == "openai":
            yield reply.choices[0].message.content
        elif self.args.stream:
            yield from (event.delta.text for event in reply if event.type == "content_block_delta")
        else:
            yield reply.content[0].text

    def read(self, reply: Any, times: list[float]) -> str:
        answer = ""
        for piece in filter(None, self.pieces(reply)):
            answer += piece
            times.append(time.monotonic())
        return answer

    def take_turn(self, text: str) -> dict[str, object]:
        self.messages.append({"role": "user", "content": text})
        self.requests.clear()
        times = [time.monotonic()]
        reply = self.send()
        broken_stream_began = None
        try:
            answer = self.read(reply, times)
        except (httpx2.TransportError, self.sdk.APIConnectionError):
            broken_stream_began = self.requests[-1]
            answer = self.read(self.send(), times)
        prompt = mock_text.prompt_ids(self.messages)
        expected = mock_text.text_of(mock_answers.answer(prompt, ANSWER_TOKENS))
        if answer != expected:
            sys.exit(f"the answer to {len(prompt)} tokens is {answer!r}, not {expected!r}")
        self.messages.append({"role": "assistant", "content": answer})
        return {
            "began": times[0],
            "stall_s": max(later - earlier for earlier, later in zip(times, times[1:])),
            "tokens": len(prompt) + ANSWER_TOKENS,
            "requests": len(self.requests),
            "broken_stream_began": broken_stream_began,
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--url", required=True)
    parser.add_argument("--key", required=True)
    parser.add_argument("--sdk", choices=("openai", "anthropic"), required=True)
    parser.add_argument("--stream", action="store_true")
    parser.add_argument("--tokens", type=int, required=True, help="of the first turn")
    parser.add_argument("--seed", type=int, required=True)
    args = parser.parse_args()

    # The scenarios wait for a turn of every agent during a fault, so no pause is long.
    agent = Agent(f"agent-{args.seed}", Script(outlier_share=0), args.tokens)
    conversation = Conversation(args)
    tokens = agent.history
    while not select.select([sys.stdin], [], [], agent.pause_s())[0]:
        print(json.dumps(conversation.take_turn(mock_text.text_of(tokens))), flush=True)
        tokens = agent.tool_result()


if __name__ == "__main__":
    main()
