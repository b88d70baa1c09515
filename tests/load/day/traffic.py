"""The day's clients: agents, chats and batches. None retries, and each checks its answers."""

from __future__ import annotations

import collections
import csv
import http.client
import json
import os
import random
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Callable, Dict, List, Tuple

import client
import mock_answers
import mock_text
from deployment import BLOCK_TOKENS, LAYERS, TENANTS, Deployment

PROMPT_TOKENS_MAX = 105_000
OUTPUT_TOKENS_MAX = 100
TURNS_MIN = 8
PAUSE_MAX_S = 600
TRACE_BLOCK_TOKENS = 64
BATCH_LINES, BATCH_OUTPUT_TOKENS, BATCH_PAUSE_S = 300, 24, 200
UNREAD_TOKENS = 30_000
# A client may pause for 10 minutes.
UNREAD_S = 540
CLIENTS_MAX = 512
# A history is a text with this letter after each message, and so has one letter for each token.
END = mock_text.text_of([mock_text.SEPARATOR])
LETTERS = mock_text.text_of(mock_answers.TOKENS)

# A session's rows of the trace, with their numbers.
Rows = List[Tuple[int, Dict[str, str]]]


@dataclass
class Chat:
    kind: str
    history: str
    output_tokens: int
    model: str = "large"
    tenant: str = TENANTS[0]
    session: str = ""

    def body(self) -> dict[str, Any]:
        contents = self.history.split(END)[:-1]
        messages = [{"role": ("user", "assistant")[at % 2], "content": text} for at, text in enumerate(contents)]
        fields = {"max_tokens": self.output_tokens, "temperature": 0, "ignore_eos": True}
        return {"model": self.model, "messages": messages, **fields}

    def right_answer(self) -> str:
        prompt = [ord(letter) - mock_text.FIRST_LETTER for letter in self.history]
        return mock_text.text_of(mock_answers.answer(prompt, self.output_tokens, LAYERS[self.model]))


@dataclass
class Record:
    kind: str
    sent: float = field(default_factory=time.monotonic)
    answer: str = ""
    error: str = ""
    ttft_s: float = 0
    fingerprint: str = ""
    cached_tokens: int = 0
    # The tokens of the prompt that the same weights have computed for its session before.
    known_tokens: int = 0
    timings: Any = None

    @property
    def lost_tokens(self) -> int:
        return max(0, self.known_tokens - self.cached_tokens)


def letters(chance: random.Random, count: int) -> str:
    return "".join(chance.choices(LETTERS, k=max(count, 1)))


def read_sessions(trace: Path) -> list[Rows]:
    """Each session ends before its first prompt that is too long."""
    sessions: dict[str, Rows] = collections.defaultdict(list)
    ended = set()
    with trace.open() as file:
        for number, row in enumerate(csv.DictReader(file)):
            if int(row["input_tokens"]) > PROMPT_TOKENS_MAX:
                ended.add(row["session"])
            if row["session"] not in ended:
                sessions[row["session"]].append((number, row))
    return [rows for rows in sessions.values() if len(rows) >= TURNS_MIN]


class Traffic:
    def __init__(self, cluster: Deployment, sessions: list[Rows], seed: int) -> None:
        self.cluster, self.sessions, self.seed = cluster, sessions, seed
        random.Random(seed).shuffle(sessions)
        self.records: list[Record] = []
        self.is_over = threading.Event()
        self.pool = ThreadPoolExecutor(CLIENTS_MAX)
        self.clients: list[Future[Any]] = []

    def start(self, agents: int) -> None:
        self.add(self.chats, "large", TENANTS[0], 0.7)
        self.add(self.chats, "small", TENANTS[1], 0.3)
        self.add(self.batches)
        for number in range(agents):
            self.add(self.agent, number)

    def add_unread_stream(self) -> None:
        """From now on, a client always has a stream of which it reads nothing."""

        def pause_again_and_again() -> None:
            while not self.is_over.is_set():
                self.send(Chat("unread", LETTERS + END, UNREAD_TOKENS), UNREAD_S)

        self.add(pause_again_and_again)

    def finish(self) -> None:
        self.is_over.set()
        for each in self.clients:
            each.result()
        self.pool.shutdown()

    def add(self, work: Callable[..., Any], *arguments: object) -> None:
        self.clients.append(self.pool.submit(work, *arguments))

    def send(self, chat: Chat, pause_s: float = 0) -> Record:
        body = {**chat.body(), "stream": True, "stream_options": {"include_usage": True}, "millrace_timings": True}
        headers = client.bearer(self.cluster.keys[chat.tenant])
        if chat.session:
            headers["x-session-id"] = chat.session

        record = Record(chat.kind)
        try:
            with client.send_ok(f"{self.cluster.url}/v1/chat/completions", body, headers) as response:
                record.fingerprint = response.headers["x-millrace-fingerprint"]
                self.is_over.wait(pause_s)
                for line in response:
                    if line.startswith(b"data: {"):
                        read_event(record, json.loads(line[5:]))
        except (client.ApiError, OSError, http.client.HTTPException) as error:
            record.error = repr(error)

        if not record.error and record.answer != chat.right_answer():
            record.error = f"a wrong answer of {len(record.answer)} tokens, where {chat.output_tokens} were asked for"
        self.records.append(record)
        return record

    def chats(self, model: str, tenant: str, per_second: float) -> None:
        """Short chats that begin alike, as a Poisson process."""
        chance = random.Random(f"{self.seed} {model}")
        start = letters(chance, 200)
        while not self.is_over.wait(chance.expovariate(per_second)):
            history = start + letters(chance, chance.randint(20, 600)) + END
            self.add(self.send, Chat("chat", history, chance.randint(10, 50), model, tenant))

    def agent(self, number: int) -> None:
        model = "small" if number % 6 == 5 else "large"
        self.is_over.wait(8 * number)
        while not self.is_over.is_set():
            self.replay(self.sessions.pop(), model, TENANTS[number % 2])

    def replay(self, rows: Rows, model: str, tenant: str) -> None:
        session = f"session-{rows[0][0]}"
        chance = random.Random(session)
        # By row: its blocks in the trace, and the history after its answer.
        after_row: dict[int, tuple[int, str]] = {}
        # By fingerprint: the histories whose KV has been computed.
        computed: dict[str, list[str]] = collections.defaultdict(list)

        for number, row in rows:
            if self.is_over.wait(min(float(row["think_s"]), PAUSE_MAX_S)):
                return
            blocks, history = after_row.get(int(row["base_row"]), (0, ""))
            if int(row["common_blocks"]) < blocks:
                history = history[: TRACE_BLOCK_TOKENS * int(row["common_blocks"])]
            history += letters(chance, int(row["input_tokens"]) - len(history)) + END

            output_tokens = min(max(int(row["output_tokens"]), 1), OUTPUT_TOKENS_MAX)
            kind = "turn" if computed else "first turn"
            record = self.send(Chat(kind, history, output_tokens, model, tenant, session))
            earlier = computed[record.fingerprint]
            known = max((len(os.path.commonprefix([history[:-1], old])) for old in earlier), default=0)
            record.known_tokens = known - known % BLOCK_TOKENS

            history += record.answer
            after_row[number] = (int(row["blocks"]), history + END)
            # The last token of an answer has no KV.
            earlier[:] = [*(old for old in earlier if not history.startswith(old)), history[:-1]]

    def batches(self) -> None:
        chance = random.Random(self.seed)
        lines, results = self.cluster.folder / "batch.in", self.cluster.folder / "batch.out"
        while not self.is_over.wait(BATCH_PAUSE_S):
            histories = (letters(chance, chance.randint(500, 3500)) + END for _ in range(BATCH_LINES))
            chats = [Chat("batch line", history, BATCH_OUTPUT_TOKENS) for history in histories]
            request = {"method": "POST", "url": "/v1/chat/completions"}
            requests = ({"custom_id": str(at), **request, "body": chat.body()} for at, chat in enumerate(chats))
            lines.write_text("".join(f"{json.dumps(request)}\n" for request in requests))

            records = [Record(chat.kind, error="no result") for chat in chats]
            key = self.cluster.keys[TENANTS[1]]
            self.cluster.millctl(f"run-batch -i {lines} -o {results} --url {self.cluster.url} --api-key {key}")
            for result in map(json.loads, results.read_text().splitlines()):
                at = int(result["custom_id"])
                choices = ((result["response"] or {}).get("body") or {}).get("choices", [])
                is_right = [choice["message"]["content"] for choice in choices] == [chats[at].right_answer()]
                records[at].error = "" if is_right else json.dumps(result)
            self.records += records
            results.unlink()


def read_event(record: Record, event: Any) -> None:
    if "error" in event:
        record.error = json.dumps(event)
    piece = "".join(choice["delta"].get("content") or "" for choice in event.get("choices", []))
    if piece and not record.answer:
        record.ttft_s = time.monotonic() - record.sent
    record.answer += piece
    if event.get("usage"):
        record.cached_tokens = event["usage"]["prompt_tokens_details"]["cached_tokens"]
    record.timings = event.get("millrace") or record.timings
