"""A cluster of real processes on loopback, and a real OTLP collector whose output the tests can read."""

from __future__ import annotations

import gzip
import http.server
import importlib.util
import json
import os
import socket
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable, Iterator

from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

MODEL = "smollm2"
ADMIN_KEY = "test-admin-key"
WAIT_MAX_S = 60
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def until(what: str, look: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + WAIT_MAX_S
    while time.monotonic() < deadline:
        try:
            if found := look():
                return found
        except OSError:
            pass
        time.sleep(0.1)
    raise AssertionError(f"timed out waiting for {what}")


def free_address(kind: int = socket.SOCK_STREAM) -> str:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


def send(url: str, body: Any = None, headers: dict[str, str] | None = None) -> Any:
    """The response, whatever its status."""
    data = None if body is None else json.dumps(body).encode()
    try:
        return OPENER.open(urllib.request.Request(url, data, headers or {}), timeout=WAIT_MAX_S)
    except urllib.error.HTTPError as error:
        return error


def fetch(url: str, body: Any = None, headers: dict[str, str] | None = None) -> tuple[int, str]:
    with send(url, body, headers) as response:
        return response.status, response.read().decode()


def bearer(key: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key}"}


def chat_body(text: str, **fields: Any) -> dict[str, Any]:
    messages = [{"role": "user", "content": text}]
    return {"model": MODEL, "messages": messages, "max_tokens": 8, "ignore_eos": True, **fields}


class Processes:
    """Children that end with this object. Their logs are in `dir`."""

    def __init__(self) -> None:
        self.temporary = tempfile.TemporaryDirectory(prefix="millrace-observability-")
        self.dir = Path(self.temporary.name)
        self.children: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, command: list[str], env: dict[str, str] | None = None) -> None:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith("OTEL_")}
        env = {**inherited, "NO_PROXY": "127.0.0.1", **(env or {})}
        with open(self.dir / f"{name}.log", "ab") as log:
            self.children[name] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=env)

    def log(self, name: str) -> str:
        return (self.dir / f"{name}.log").read_text()

    def kill(self, name: str) -> None:
        with self.children.pop(name) as child:
            child.kill()

    def close(self) -> None:
        for name in list(self.children):
            self.kill(name)
        self.temporary.cleanup()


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


class Collector(Processes):
    """Rotel, which receives OTLP over HTTP and gRPC, and forwards what it has understood to this process."""

    def __init__(self) -> None:
        super().__init__()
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
        self.http, self.grpc = free_address(), free_address()
        package = importlib.util.find_spec("rotel")
        assert package and package.origin, "run tests/observability/install-tools"
        flags = [f"--otlp-http-endpoint={self.http}", f"--otlp-grpc-endpoint={self.grpc}", "--exporter=otlp"]
        flags += [f"--otlp-exporter-endpoint=http://127.0.0.1:{self.sink.server_port}", "--otlp-exporter-protocol=http"]
        self.start("rotel", [str(Path(package.origin).with_name("rotel-agent")), "start", *flags])
        until("the collector", lambda: fetch(f"http://{self.http}/"))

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
        super().close()
        self.sink.shutdown()
        self.sink.server_close()


class Cluster(Processes):
    """Three coordinators, a proxy and nodes. `otel` gives the OTEL_* variables of a role."""

    def __init__(self, otel: Callable[[str], dict[str, str]], node_flags: list[str], nodes: list[str]) -> None:
        super().__init__()
        self.bin, self.otel, self.node_flags = Path(os.environ["MILLRACE_BIN"]), otel, node_flags
        self.health: dict[str, str] = {}
        self.commands: dict[str, list[str]] = {}
        self.millctl("certs", "init", f"--dir={self.dir}/certs", "--cluster=test")
        for role in ["coordinator", "prefill", "decode", "admin"]:
            self.millctl("certs", "issue", f"--dir={self.dir}/certs", f"--role={role}", "--shared")
        (self.dir / "admin-key").write_text(ADMIN_KEY)
        quic = {number: free_address(socket.SOCK_DGRAM) for number in (1, 2, 3)}
        self.peers = ",".join(f"{number}={address}" for number, address in quic.items())
        self.gateways = [free_address() for _ in quic]
        for (number, address), gateway in zip(quic.items(), self.gateways):
            flags = [f"--id={number}", f"--peers={self.peers}", f"--listen={address}", f"--http={gateway}"]
            flags += [f"--dir={self.dir}/raft-{number}", f"--admin-key-file={self.dir}/admin-key", "--route=split"]
            self.member("coordinator", f"coordinator-{number}", flags)
        for name in nodes:
            self.node(name)
        proxy = free_address()
        self.url = f"http://{proxy}"
        self.server("millproxy", "proxy", [f"--listen={proxy}", f"--gateways={','.join(self.gateways)}"])
        doors = ",".join(f"coordinator-{number}={address}" for number, address in quic.items())
        self.millctl("context", "add", "test", f"--certs={self.dir}/certs/admin", f"--coordinators={doors}", "--use")

    def server(self, program: str, name: str, flags: list[str]) -> None:
        self.health[name] = free_address()
        common = [f"--health={self.health[name]}", "--exit-with-parent", "--log=json"]
        self.commands[name] = [str(self.bin / program), *flags, *common]
        self.start_missing()

    def start_missing(self) -> None:
        for name in self.commands.keys() - self.children.keys():
            self.start(name, self.commands[name], self.otel(name.split("-")[0]))

    def member(self, program: str, name: str, flags: list[str]) -> None:
        identity = [f"--name={name}", "--cluster=test", f"--certs={self.dir}/certs/{name.split('-')[0]}"]
        model = [f"--model={os.environ['MILLRACE_MODEL']}", f"--model-name={MODEL}"]
        self.server(program, name, identity + model + flags)

    def node(self, name: str) -> None:
        flags = [f"--coordinators={self.peers}", "--threads=1", "--kv-blocks=256"]
        flags += [flag.format(dir=self.dir / name) for flag in self.node_flags]
        self.member(f"{name.split('-')[0]}-node", name, flags)

    def wait_ready(self) -> None:
        """Until every process is ready and every gateway can use every node."""
        nodes = [name for name in self.children if name.startswith(("prefill", "decode"))]

        def is_ready(name: str) -> bool:
            assert self.children[name].poll() is None, self.log(name)
            if name.startswith("coordinator"):
                lines = fetch(f"http://{self.health[name]}/metrics")[1].splitlines()
                if sum(line.startswith("millrace_node_usable{") and line.endswith(" 1") for line in lines) < len(nodes):
                    return False
            return fetch(f"http://{self.health[name]}/readyz")[0] == 200

        until("the cluster", lambda: all(map(is_ready, self.children)))

    def millctl(self, *arguments: str, code: int = 0) -> str:
        env = {key: value for key, value in os.environ.items() if key not in ("MILLRACE_DIR", "MILLCTL_CONTEXT")}
        env["XDG_CONFIG_HOME"] = str(self.dir)
        command = [str(self.bin / "millctl"), *arguments]
        done = subprocess.run(command, check=False, env=env, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done.stdout

    def record(self, request_id: str) -> Any:
        return json.loads(self.millctl("requests", "show", request_id, "-o", "json"))["requests"][-1]

    def chat(self, text: str, headers: dict[str, str] | None = None, **fields: Any) -> Any:
        status, body = fetch(f"{self.url}/v1/chat/completions", chat_body(text, **fields), headers)
        assert status == 200, body
        return json.loads(body)

    def stream(self, text: str, headers: dict[str, str] | None = None, **fields: Any) -> Iterator[Any]:
        with send(f"{self.url}/v1/chat/completions", chat_body(text, stream=True, **fields), headers) as response:
            assert response.status == 200, response.read()
            yield from (json.loads(line[6:]) for line in response if line.startswith(b"data: {"))
