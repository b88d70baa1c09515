"""What puts a cluster under pressure: a real vocabulary's size, too little CPU time or memory, and many clients."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import random
import resource
import signal
import string
import struct
import subprocess
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Callable, Iterator, Mapping, Sequence

from cluster import Cluster, copy_model

# Only a server that hangs takes this long for a burst.
TIMEOUT_S = 1800
# That of Qwen.
VOCABULARY = 151_936
# Half of the period of the kernel's CPU quota.
HALF_PERIOD_S = 0.05


@dataclass
class Reply:
    status: int
    text: str

    def outcome(self) -> str:
        """`ok` for a whole answer, or else the status and the end of the text."""
        is_whole = self.text.endswith("data: [DONE]\n\n") or self.text.startswith("{") and '"usage"' in self.text
        return "ok" if self.status == 200 and is_whole else f"{self.status} {self.text[-300:]}"

    def token_ids(self) -> list[int]:
        events = [json.loads(line[5:]) for line in self.text.split("\n") if line.startswith("data: {")]
        choices = [choice for event in events or [json.loads(self.text)] for choice in event["choices"]]
        return [token for choice in choices for token in choice.get("token_ids") or []]


def wide_model(folder: Path) -> Path:
    """Writes a tiny Llama with `VOCABULARY` tokens. Text has a token for each byte, and the others are words."""
    copy_model(folder, 32_768, "tiny-llama-gqa-tied", "byte-tokenizer")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, "vocab_size": VOCABULARY}))

    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    vocab = tokenizer["model"]["vocab"]
    words = map("".join, itertools.product(string.ascii_lowercase, repeat=4))
    while len(vocab) < VOCABULARY:
        vocab.setdefault(next(words), len(vocab))
    (folder / "tokenizer.json").write_text(json.dumps(tokenizer))

    weights = (folder / "model.safetensors").read_bytes()
    start = 8 + struct.unpack_from("<Q", weights)[0]
    header = json.loads(weights[8:start])
    header.pop("__metadata__", None)
    data = bytearray()
    for name, tensor in header.items():
        numbers = weights[start + tensor["data_offsets"][0] : start + tensor["data_offsets"][1]]
        if name == "model.embed_tokens.weight":
            # The added rows repeat the numbers at other offsets.
            size = len(numbers) // tensor["shape"][0] * VOCABULARY
            numbers = (numbers[:-4] * (size // len(numbers) + 2))[:size]
            tensor["shape"][0] = VOCABULARY
        tensor["data_offsets"] = [len(data), len(data) + len(numbers)]
        data += numbers
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    (folder / "model.safetensors").write_bytes(struct.pack("<Q", len(text)) + text + data)
    return folder


class CappedCluster(Cluster):
    """Each process may allocate `cap_mib`."""

    def __init__(self, cap_mib: int) -> None:
        super().__init__()
        self.cap_mib = cap_mib

    def launcher(self, name: str) -> list[str]:
        return ["prlimit", f"--data={self.cap_mib << 20}"]


def serve(cluster: Cluster, model: Path, flags: str = "") -> None:
    """Runs `millctl serve` until it serves."""
    folder = cluster.folder / "cluster"
    words = f"millctl serve {model} --served-model-name model --host 127.0.0.1 --port 0 --dir {folder} {flags}"
    cluster.url = cluster.spawn("millctl", words, cluster.admin).ready().rstrip("/")
    cluster.admin["MILLRACE_DIR"] = str(folder)


def three_gateways(cluster: Cluster, model: Path | str, nodes: str, flags: str, timing: str = "") -> list[str]:
    """Starts three coordinators, the named mock nodes and `millproxy`, and gives the gateways' URLs."""
    served = f"--model={model} --served-model-name=model"
    urls = cluster.start_coordinators(3, served)
    for name in nodes.split():
        cluster.start_node(name, f"{served} {flags}", {"MILLRACE_CHECKSUM_TIMING": timing} if timing else {})
    cluster.start_proxy()
    cluster.wait_until_ready()
    return urls


def pids(cluster: Cluster) -> list[int]:
    """The cluster's processes, with those that `millctl` has started."""
    own = [process.pid for process in cluster.processes.values()]
    if "millctl" not in cluster.processes:
        return own
    status = cluster.query("cluster status")
    return own + [process["pid"] for process in status["members"] + status["nodes"]]


def slow_syncs(folder: Path) -> tuple[Path, dict[str, str]]:
    """Builds slow_sync.c. Gives the file that sets the delay, and the environment of a process that obeys it."""
    setting = folder / "slow_sync"
    return setting, {"LD_PRELOAD": preload(folder, "slow_sync"), "SLOW_SYNC": str(setting)}


def full_disk(folder: Path, disk: Path) -> tuple[Path, dict[str, str]]:
    """Builds full_disk.c. Gives the file whose presence fills `disk`, and the environment of a process that sees it."""
    setting = folder / "full_disk"
    return setting, {"LD_PRELOAD": preload(folder, "full_disk"), "FULL_DISK": str(setting), "FULL_FOLDER": str(disk)}


def preload(folder: Path, name: str) -> str:
    library = folder / f"{name}.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, Path(__file__).with_name(f"{name}.c")], check=True)
    return str(library)


def stall(processes: Sequence[int], seconds: float) -> None:
    with contextlib.ExitStack() as stack:
        for pid in processes:
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        time.sleep(seconds)


@contextlib.contextmanager
def repeatedly(action: Callable[[], None], pause_s: float) -> Iterator[None]:
    """Repeats an action on another thread, and fails if the action does."""
    is_over = threading.Event()

    def repeat() -> None:
        while not is_over.wait(pause_s):
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
        assert thread.is_alive(), "the repeated action has failed"
    finally:
        is_over.set()
        thread.join()


@contextlib.contextmanager
def half_a_core(processes: Sequence[int]) -> Iterator[None]:
    """Moves the processes to one core for good, and stops them half of the time. Unlike a cgroup, it needs no root."""
    core = max(os.sched_getaffinity(0))
    for thread in [thread for pid in processes for thread in os.listdir(f"/proc/{pid}/task")]:
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), {core})
    with repeatedly(lambda: stall(processes, HALF_PERIOD_S), HALF_PERIOD_S):
        yield


def prompt(seed: int, tokens: int) -> str:
    return "".join(random.Random(seed).choices(string.ascii_lowercase + " ", k=tokens))


def chat(seed: int, tokens: int, output: int, **fields: object) -> dict[str, Any]:
    messages = [{"role": "user", "content": prompt(seed, tokens)}]
    return {"messages": messages, "max_tokens": output, "ignore_eos": True, "temperature": 0, **fields}


async def post(url: str, body: Any, headers: Mapping[str, str] | None = None) -> Reply:
    """Sends a request on a connection of its own. In HTTP/1.0, a stream has no chunks."""
    address, _, path = url.partition("://")[2].partition("/")
    host, port = address.split(":")
    data = json.dumps(body).encode()
    fields = {"host": address, "content-type": "application/json", "content-length": len(data), **(headers or {})}
    lines = [f"POST /{path} HTTP/1.0", *(f"{name}: {value}" for name, value in fields.items()), "", ""]

    reader, writer = await asyncio.open_connection(host, int(port))
    with contextlib.closing(writer):
        writer.write("\r\n".join(lines).encode() + data)
        head, _, text = (await asyncio.wait_for(reader.read(), TIMEOUT_S)).decode().partition("\r\n\r\n")
    return Reply(int(head.split()[1]), text)


def burst(servers: Sequence[str], bodies: Sequence[Any], path: str = "/v1/chat/completions") -> list[Reply]:
    """Sends all requests at once, to the servers in turn."""
    allow_many_files()

    async def send() -> list[Reply]:
        return await asyncio.gather(*(post(url + path, body) for url, body in zip(itertools.cycle(servers), bodies)))

    return asyncio.run(send())


def allow_many_files() -> None:
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
