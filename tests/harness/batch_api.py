"""OpenAI's Files and Batch APIs, without its SDK."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import client

CHAT = "/v1/chat/completions"
BOUNDARY = "a-boundary-that-no-test-file-holds"
OPEN_STATUSES = ("in_progress", "cancelling")


def lines_of(bodies: Iterable[Any], url: str = CHAT) -> bytes:
    """An input file whose `custom_id`s count from 0."""
    lines = (
        {"custom_id": str(number), "method": "POST", "url": url, "body": body} for number, body in enumerate(bodies)
    )
    return "".join(json.dumps(line) + "\n" for line in lines).encode()


@dataclass
class BatchApi:
    server: str
    headers: Mapping[str, str] = field(default_factory=dict)

    def ask(self, path: str, body: Any = None) -> Any:
        return client.ask(f"{self.server}/v1/{path}", body, self.headers)

    def upload(self, content: bytes, purpose: str = "batch") -> str:
        part = f"--{BOUNDARY}\r\nContent-Disposition: form-data; name="
        head = f'{part}"purpose"\r\n\r\n{purpose}\r\n{part}"file"; filename="input.jsonl"\r\n\r\n'
        body = head.encode() + content + f"\r\n--{BOUNDARY}--\r\n".encode()
        headers = {**self.headers, "content-type": f"multipart/form-data; boundary={BOUNDARY}"}
        return str(client.ask(f"{self.server}/v1/files", body, headers)["id"])

    def create(self, content: bytes, url: str = CHAT) -> str:
        body = {"input_file_id": self.upload(content), "endpoint": url, "completion_window": "24h"}
        return str(self.ask("batches", body)["id"])

    def completed(self, batch: str) -> int:
        return int(self.ask(f"batches/{batch}")["request_counts"]["completed"])

    def ended(self, batch: str) -> Any:
        """The batch, or None while it runs."""
        found = self.ask(f"batches/{batch}")
        return None if found["status"] in OPEN_STATUSES else found

    def rows(self, file: str | None) -> list[Any]:
        if file is None:
            return []
        with client.send_ok(f"{self.server}/v1/files/{file}/content", None, self.headers) as response:
            return [json.loads(line) for line in response]
