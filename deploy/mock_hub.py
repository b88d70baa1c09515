"""For tests: the parts of the Hugging Face Hub API that Millrace uses."""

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
        self.gated: set[str] = set()
        # Mirrors list only the names of files.
        self.mirror = False
        # Replies that come first, each for the next request whose path contains its text.
        self.refusals: list[tuple[str, int, dict[str, str]]] = []
        # Tests replace this to cut or corrupt response bodies.
        self.send: Callable[[bytes], bytes] = bytes
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


@functools.lru_cache
def describe(name: str, content: bytes) -> dict[str, object]:
    lfs = {"sha256": hashlib.sha256(content).hexdigest()} if name.endswith((".safetensors", ".gguf")) else None
    return {"rfilename": name, "size": len(content), "blobId": hashlib.sha1(content).hexdigest(), "lfs": lfs}


class Handler(BaseHTTPRequestHandler):
    server: Hub

    def do_GET(self) -> None:
        if self.server.refusals and self.server.refusals[0][0] in self.path:
            _, status, headers = self.server.refusals.pop(0)
            self.reply(status, b"", **headers)
        elif self.headers["Authorization"] != f"Bearer {self.server.token}":
            self.reply(401, b'{"error": "Invalid credentials"}')
        elif found := re.fullmatch(r"/api/models/(.+)/revision/([^/]+)\?blobs=true", self.path):
            self.list_files(found[1], found[2])
        elif found := re.fullmatch(f"/cache/(.+)/resolve/{Hub.COMMIT}/(.+)", self.path):
            self.download(found[1], found[2])
        else:
            self.reply(307, b"", Location=f"/cache{self.path}")

    def do_HEAD(self) -> None:
        """As the Hub does for large files, describes the file and redirects to another host."""
        repository, name = self.path[1:].split(f"/resolve/{Hub.COMMIT}/")
        etag = hashlib.sha256(self.server.repositories[repository][name]).hexdigest()
        self.reply(
            302, b"", Location=f"http://localhost:{self.server.server_port}/cdn", **{"X-Linked-Etag": f'"{etag}"'}
        )

    def list_files(self, repository: str, revision: str) -> None:
        if repository not in self.server.repositories:
            self.reply(404, b'{"error": "Repository not found"}')
        elif revision not in ("main", Hub.COMMIT):
            self.reply(404, b'{"error": "Revision not found"}')
        else:
            files = [describe(*file) for file in self.server.repositories[repository].items()]
            files = [{"rfilename": file["rfilename"]} for file in files] if self.server.mirror else files
            self.reply(200, json.dumps({"sha": Hub.COMMIT, "siblings": files}).encode())

    def download(self, repository: str, name: str) -> None:
        if repository in self.server.gated:
            self.reply(403, b"Access to the model is restricted", **{"X-Error-Code": "GatedRepo"})
            return
        self.server.downloads.append(name)
        content = self.server.repositories[repository][name]
        asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
        if asked and self.server.ranges:
            self.reply(206, content[int(asked[1]) : int(asked[2] or len(content)) + 1])
        else:
            self.reply(200, content)

    def reply(self, status: int, body: bytes, **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), "Connection": "close", **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(self.server.send(body))

    def log_message(self, format: str, *args: object) -> None:
        pass
