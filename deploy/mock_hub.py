"""For tests: the parts of the Hugging Face Hub API that `millctl model pull` uses."""

from __future__ import annotations

import functools
import hashlib
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Callable


class Hub(ThreadingHTTPServer):
    """Serves `repositories` on a free port to clients that present the token."""

    COMMIT = "c0ffee" + "0" * 34

    def __init__(self, host: str, token: str) -> None:
        super().__init__((host, 0), Handler)
        self.url = f"http://{host}:{self.server_port}"
        self.token = token
        self.repositories: dict[str, dict[str, bytes]] = {}
        self.downloads: list[str] = []
        self.ranges = True
        # Tests replace this to cut or corrupt response bodies.
        self.send: Callable[[bytes], bytes] = bytes
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


@functools.lru_cache
def describe(name: str, content: bytes) -> dict[str, object]:
    lfs = {"sha256": hashlib.sha256(content).hexdigest()} if name.endswith(".safetensors") else None
    return {"rfilename": name, "size": len(content), "lfs": lfs}


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        if self.headers["Authorization"] != f"Bearer {self.server.token}":
            self.reply(401, b'{"error": "Invalid credentials"}')
        elif found := re.fullmatch(r"/api/models/(.+)/revision/([^/]+)\?blobs=true", self.path):
            self.list_files(found[1], found[2])
        elif found := re.fullmatch(f"/cache/(.+)/resolve/{Hub.COMMIT}/(.+)", self.path):
            self.download(found[1], found[2])
        else:
            self.reply(307, b"", Location=f"/cache{self.path}")

    def list_files(self, repository: str, revision: str) -> None:
        if repository not in self.server.repositories:
            self.reply(404, b'{"error": "Repository not found"}')
        elif revision not in ("main", Hub.COMMIT):
            self.reply(404, b'{"error": "Revision not found"}')
        else:
            files = [describe(*file) for file in self.server.repositories[repository].items()]
            self.reply(200, json.dumps({"sha": Hub.COMMIT, "siblings": files}).encode())

    def download(self, repository: str, name: str) -> None:
        self.server.downloads.append(name)
        offset = int(self.headers.get("Range", "bytes=0-")[6:-1]) if self.server.ranges else 0
        self.reply(206 if offset else 200, self.server.repositories[repository][name][offset:])

    def reply(self, status: int, body: bytes, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "Connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(self.server.send(body))

    def log_message(self, format: str, *args: object) -> None:
        pass
