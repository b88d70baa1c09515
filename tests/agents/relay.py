"""A relay between an agent and the server. It adds the sampling fields that script each answer, and keeps a record."""

from __future__ import annotations

import contextlib
import http.client
import http.server
import json
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import scripted

GENERATING_PATHS = ("/v1/messages", "/v1/responses", "/v1/chat/completions")
HOP_HEADERS = ("content-length", "host", "connection", "transfer-encoding")
TIMEOUT_S = 700


@dataclass
class Exchange:
    """A request as the agent sent it, and the server's reply."""

    path: str
    headers: dict[str, str]
    body: dict[str, Any]
    started: float = field(default_factory=time.monotonic)
    # What the test takes the request for.
    kind: str = "side"
    status: int = 0
    retry_after: str | None = None
    reply: bytes = b""

    @property
    def text(self) -> str:
        return json.dumps(self.body)

    @property
    def messages(self) -> list[Any]:
        return self.body.get("messages") or self.body.get("input") or []

    def offers(self, tool: str) -> bool:
        return any(it.get("function", it).get("name") == tool for it in self.body.get("tools", []))

    def prompt_counts(self) -> tuple[int, int]:
        """The prompt's tokens and those that were cached, in any API."""
        lines = [line.removeprefix(b"data: ") for line in self.reply.split(b"\n")]
        events = [json.loads(line) for line in lines if line.startswith(b"{")]
        usage = [usage for event in events if (usage := event.get("response", event).get("usage"))][-1]
        if "cache_read_input_tokens" in usage:
            cached = usage["cache_read_input_tokens"]
            return usage["input_tokens"] + usage["cache_creation_input_tokens"] + cached, cached
        name = "prompt_tokens" if "prompt_tokens" in usage else "input_tokens"
        return usage[name], usage[name + "_details"]["cached_tokens"]


class Relay(http.server.ThreadingHTTPServer):
    """`answer` gives the model's text for a request. The template must reason unless the request turns that off."""

    def __init__(self, model: scripted.Model, upstream: str, answer: Callable[[Exchange], str]) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.model = model
        self.upstream = upstream.removeprefix("http://")
        self.answer = answer
        self.exchanges: list[Exchange] = []
        self.lock = threading.Lock()
        self.url = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def script(self, exchange: Exchange) -> dict[str, Any]:
        with self.lock:
            text = self.answer(exchange)
            self.exchanges.append(exchange)
        reasons = exchange.body.get("thinking", {}).get("type") != "disabled"
        return self.model.script("Hm.\n</think>\n\n" + text if reasons else text)

    def of_kind(self, kind: str) -> list[Exchange]:
        return [exchange for exchange in self.exchanges if exchange.kind == kind]

    def errors(self) -> list[str]:
        return [f"{it.path}: {it.status} {it.reply.decode()}" for it in self.exchanges if it.status not in (0, 200)]


class Handler(http.server.BaseHTTPRequestHandler):
    server: Relay

    def do_POST(self) -> None:
        data = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items() if name.lower() not in HOP_HEADERS}
        exchange = Exchange(self.path.partition("?")[0], headers, json.loads(data or "{}"))
        if data and exchange.path in GENERATING_PATHS:
            data = json.dumps({**exchange.body, **self.server.script(exchange)}).encode()
        connection = http.client.HTTPConnection(self.server.upstream, timeout=TIMEOUT_S)
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            connection.request(self.command, self.path, data, headers)
            self.pass_on(connection.getresponse(), exchange)

    def do_GET(self) -> None:
        self.do_POST()

    def pass_on(self, reply: http.client.HTTPResponse, exchange: Exchange) -> None:
        exchange.status = reply.status
        exchange.retry_after = reply.getheader("Retry-After")
        self.send_response_only(reply.status)
        for name, value in reply.getheaders():
            if name.lower() not in HOP_HEADERS:
                self.send_header(name, value)
        self.end_headers()
        while data := reply.read1():
            exchange.reply += data
            self.wfile.write(data)

    def log_message(self, *_: object) -> None:
        pass


def xml_call(name: str, arguments: Mapping[str, object]) -> str:
    parameters = "".join(f"<parameter={key}>\n{value}\n</parameter>\n" for key, value in arguments.items())
    return f"<tool_call>\n<function={name}>\n{parameters}</function>\n</tool_call>"


def glm_call(name: str, arguments: Mapping[str, object]) -> str:
    parameters = "".join(f"<arg_key>{key}</arg_key><arg_value>{value}</arg_value>" for key, value in arguments.items())
    return f"<tool_call>{name}{parameters}</tool_call>"
