"""Serves OpenVINO GenAI's continuous batching to millload: greedy completions of token ids, to their full length.

One thread takes requests between engine steps, so nothing competes with the engine. Tokens are not detokenized.
"""

from __future__ import annotations

import argparse
import http.server
import itertools
import json
import select
import socket
from dataclasses import dataclass
from typing import Any

import numpy
import openvino
import openvino_genai


@dataclass
class Stream:
    connection: socket.socket
    handle: Any
    prompt_tokens: int
    sent_tokens: int = 0

    def send(self, event: object) -> None:
        self.connection.sendall(f"data: {json.dumps(event)}\n\n".encode())

    def flush(self) -> bool:
        """Sends the new tokens, and says whether more will come."""
        running = self.handle.get_status() == openvino_genai.GenerationStatus.RUNNING
        while self.handle.can_read():
            for output in self.handle.read().values():
                for token in output.generated_ids:
                    self.sent_tokens += 1
                    self.send({"choices": [{"index": 0, "text": f" {token}", "token_ids": [token]}]})
        if self.handle.get_status() == openvino_genai.GenerationStatus.FINISHED:
            usage = {"prompt_tokens": self.prompt_tokens, "completion_tokens": self.sent_tokens}
            self.send({"choices": [{"index": 0, "text": "", "finish_reason": "length"}], "usage": usage})
            self.connection.sendall(b"data: [DONE]\n\n")
        return running


class Server(http.server.HTTPServer):
    request_queue_size = 128

    def __init__(self, port: int, pipeline: Any) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.pipeline = pipeline
        self.ids = itertools.count()
        self.streams: list[Stream] = []

    def shutdown_request(self, request: Any) -> None:
        if all(stream.connection is not request for stream in self.streams):
            super().shutdown_request(request)

    def run(self) -> None:
        while True:
            while select.select([self], [], [], 0 if self.streams else None)[0]:
                self.handle_request()
            self.pipeline.step()
            self.streams = [stream for stream in self.streams if self.continues(stream)]

    def continues(self, stream: Stream) -> bool:
        try:
            if stream.flush():
                return True
        except OSError:
            stream.handle.cancel()
        stream.connection.close()
        return False


class Handler(http.server.BaseHTTPRequestHandler):
    server: Server
    disable_nagle_algorithm = True

    def begin(self, content_type: str) -> None:
        self.send_response(200)
        self.send_header("content-type", content_type)
        self.end_headers()

    def do_GET(self) -> None:
        self.begin("application/json")
        self.wfile.write(json.dumps({"data": [{"id": "openvino"}]}).encode())

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        config = openvino_genai.GenerationConfig(max_new_tokens=body["max_tokens"], ignore_eos=True)
        prompt = openvino.Tensor(numpy.array([body["prompt"]], dtype=numpy.int64))
        handle = self.server.pipeline.add_request(next(self.server.ids), prompt, config)
        self.begin("text/event-stream")
        self.server.streams.append(Stream(self.connection, handle, len(body["prompt"])))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="a folder exported by optimum-cli")
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--kv-gib", type=int, default=2)
    parser.add_argument("--precision", help="of the arithmetic; OpenVINO chooses when absent")
    args = parser.parse_args()
    scheduler = openvino_genai.SchedulerConfig()
    scheduler.cache_size = args.kv_gib
    scheduler.enable_prefix_caching = True
    # A prompt in one step, as its LLMPipeline computes it.
    scheduler.max_num_batched_tokens = 2048
    properties = {"INFERENCE_PRECISION_HINT": args.precision} if args.precision else {}
    Server(args.port, openvino_genai.ContinuousBatchingPipeline(args.model, scheduler, "CPU", properties)).run()


if __name__ == "__main__":
    main()
