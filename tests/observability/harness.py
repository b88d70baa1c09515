"""A cluster of real processes on loopback, and a real OTLP collector whose output the tests can read."""

from __future__ import annotations

import gzip
import http.server
import importlib.util
import os
import signal
import sys
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable, Iterator

sys.path.append(str(Path(__file__).resolve().parents[1] / "harness"))

import client
from cluster import Cluster, Process, reserve_port, wait_for
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

MODEL = "smollm2"
ADMIN_KEY = "test-admin-key"
WAIT_MAX_S = 60
# Each process gets its own OTEL_* variables, and none of the caller's.
ENV = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")} | {"NO_PROXY": "127.0.0.1"}


def chat_body(text: str, **fields: Any) -> dict[str, Any]:
    messages = [{"role": "user", "content": text}]
    return {"model": MODEL, "messages": messages, "max_tokens": 8, "ignore_eos": True, **fields}


@dataclass
class Span:
    name: str
    trace: str
    id: str
    parent: str
    service: str
    instance: str
    attributes: dict[str, Any]
    failed: bool
    start_ns: int
    end_ns: int


def attributes_of(message: Any) -> dict[str, Any]:
    return {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in message.attributes}


class Collector:
    """Rotel, which receives OTLP over HTTP and gRPC, and forwards what it has understood to this process."""

    def __init__(self) -> None:
        self.spans: list[Span] = []
        self.metrics: set[tuple[str, str]] = set()
        self.bodies: list[bytes] = []
        collector = self

        class Sink(http.server.BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["content-length"]))
                collector.take(self.path, gzip.decompress(body) if self.headers["content-encoding"] else body)
                self.send_response(200)
                self.send_header("content-type", "application/x-protobuf")
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_: Any) -> None:
                pass

        self.sink = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Sink)
        threading.Thread(target=self.sink.serve_forever, daemon=True).start()
        self.http, self.grpc = (f"127.0.0.1:{reserve_port()}" for _ in range(2))
        package = importlib.util.find_spec("rotel")
        assert package and package.origin, "run tests/observability/install-tools"
        flags = [f"--otlp-http-endpoint={self.http}", f"--otlp-grpc-endpoint={self.grpc}", "--exporter=otlp"]
        flags += [f"--otlp-exporter-endpoint=http://127.0.0.1:{self.sink.server_port}", "--otlp-exporter-protocol=http"]
        self.rotel = Process([Path(package.origin).with_name("rotel-agent"), "start", *flags], ENV)
        wait_for("the collector", lambda: client.fetch(f"http://{self.http}/"), [self.rotel])

    def take(self, path: str, body: bytes) -> None:
        self.bodies.append(body)
        if path.endswith("metrics"):
            for group in ExportMetricsServiceRequest.FromString(body).resource_metrics:
                service = attributes_of(group.resource)["service.name"]
                self.metrics.update((service, metric.name) for scope in group.scope_metrics for metric in scope.metrics)
            return
        for spans in ExportTraceServiceRequest.FromString(body).resource_spans:
            resource = attributes_of(spans.resource)
            for span in (span for scope in spans.scope_spans for span in scope.spans):
                self.spans.append(
                    Span(
                        name=span.name,
                        trace=span.trace_id.hex(),
                        id=span.span_id.hex(),
                        parent=span.parent_span_id.hex(),
                        service=resource["service.name"],
                        instance=resource["service.instance.id"],
                        attributes=attributes_of(span),
                        failed=span.status.code == span.status.STATUS_CODE_ERROR,
                        start_ns=span.start_time_unix_nano,
                        end_ns=span.end_time_unix_nano,
                    )
                )

    def trace(self, trace_id: str) -> list[Span]:
        return [span for span in self.spans if span.trace == trace_id]

    def close(self) -> None:
        self.rotel.close(signal.SIGKILL)
        self.sink.shutdown()
        self.sink.server_close()


class ObservedCluster(Cluster):
    def __init__(self) -> None:
        super().__init__(env=ENV)
        self.gateways: list[str] = []

    def start(self, otel: Callable[[str], dict[str, str]], node_flags: list[str], nodes: list[str]) -> None:
        """Three coordinators, a proxy and nodes. `otel` gives the OTEL_* variables of a role."""
        common = [f"--model={os.environ['MILLRACE_MODEL']}", f"--model-name={MODEL}", "--log=json"]
        (self.folder / "admin-key").write_text(ADMIN_KEY)
        flags = [*common, f"--admin-key-file={self.folder}/admin-key", "--route=split"]
        self.gateways = self.start_coordinators(3, flags, otel("coordinator"))
        for name in nodes:
            flags = [flag.format(dir=self.folder / name) for flag in node_flags]
            self.start_node(name, [*common, "--threads=1", "--kv-blocks=256", *flags], otel(name.split("-")[0]))
        self.start_proxy("--log=json", otel("proxy"))
        self.wait_until_ready()

    def record(self, request_id: str) -> Any:
        return self.query(f"requests show {request_id}")["requests"][-1]

    def chat(self, text: str, headers: dict[str, str] | None = None, **fields: Any) -> Any:
        return client.ask(f"{self.url}/v1/chat/completions", chat_body(text, **fields), headers)

    def stream(self, text: str, headers: dict[str, str] | None = None, **fields: Any) -> Iterator[Any]:
        return client.events(f"{self.url}/v1/chat/completions", chat_body(text, **fields), headers)
