"""The day's cluster: a proxy, three gateways, and unlike mock nodes of two models, on loopback."""

from __future__ import annotations

import json
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

import client
import mock_cluster
import mock_text
import pressure
from cluster import ANY_PORT, Cluster, reserve_port

# The mock engine's answers depend on a model's layers.
LAYERS = {"large": 1, "small": 2}
TENANTS = ("acme", "globex")
BLOCK_TOKENS = 16
CONTEXT_TOKENS = 131_072
# A link of 100 Gb/s carries the KV of so many tokens of Llama 8B in a second.
LINK_TOKENS_PER_S = 95_000
# The chart's default for a coordinator, whose caches are shares of it.
COORDINATOR_MEMORY_BYTES = 1 << 30
# These processes have small file systems of their own, which the operator fills.
FILE_SYSTEMS = {"decode-1": "512m", "coordinator-2": "96m"}
LEARNER = "coordinator-4"
# --exit-with-parent would turn this default off.
SHUTDOWN_DELAY = "--shutdown-delay=2"


@dataclass(frozen=True)
class Node:
    model: str = "large"
    is_tuned: bool = False
    pool_tokens: int = 450_000
    disk: str = "1GiB"
    slowdown: int = 1


NODES = {
    "prefill-1": Node(),
    "decode-1": Node(disk="400MiB"),
    "decode-slow": Node(slowdown=3),
    "decode-quarter": Node(pool_tokens=112_500),
    "decode-small-1": Node(model="small"),
    "decode-small-2": Node(model="small"),
}


@dataclass(frozen=True)
class Usage:
    memory_mib: float
    files: int
    threads: int


class Deployment(Cluster):
    """Steps and links take `slowdown` times as long as with Llama 8B on an H100. The logs are kept in `out`."""

    def __init__(self, binaries: Path, out: Path, slowdown: int) -> None:
        super().__init__(binaries)
        self.out, self.slowdown = out, slowdown
        self.keys: dict[str, str] = {}
        self.learner_address = f"127.0.0.1:{reserve_port()}"
        self.slow_sync, self.slow_sync_env = pressure.slow_syncs(self.folder)

    def launcher(self, name: str) -> list[str]:
        return ["prlimit", f"--data={COORDINATOR_MEMORY_BYTES}"] if name.startswith("coordinator") else []

    def stop(self, name: str) -> None:
        with (self.out / f"{name}.log").open("a") as log:
            log.write(self.processes[name].log())
        super().stop(name)

    def close(self) -> None:
        for name in list(self.processes):
            self.stop(name)
        for name in FILE_SYSTEMS:
            subprocess.run(["umount", self.folder / name], check=False)
        super().close()

    def start(self) -> None:
        for name, size in FILE_SYSTEMS.items():
            (self.folder / name).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", self.folder / name], check=True)
        for model in LAYERS:
            self.write_model(Node(model))
        self.write_model(Node(is_tuned=True))

        urls = self.start_coordinators(3, self.gateway_flags(), self.slow_sync_env)
        gateways = ",".join([*(url.partition("://")[2] for url in urls), self.learner_address])
        proxy = f"millproxy --listen={ANY_PORT} --health={ANY_PORT} --gateways={gateways} {SHUTDOWN_DELAY}"
        self.url = self.spawn("proxy", proxy).url("http")
        for name, node in NODES.items():
            self.add_node(name, node)
        self.wait_until_ready()
        self.keys = {tenant: self.query(f"tenants create {tenant}")["key"] for tenant in TENANTS}

    def model_folder(self, node: Node) -> Path:
        return self.folder / (f"{node.model}-tuned" if node.is_tuned else node.model)

    def write_model(self, node: Node) -> None:
        folder = self.model_folder(node)
        mock_cluster.write_model(folder, CONTEXT_TOKENS, LAYERS[node.model])
        mock_text.add_to(folder)
        if node.is_tuned:
            weights = folder / "model.safetensors"
            weights.write_bytes(weights.read_bytes()[:-1] + b"\1")

    def gateway_flags(self) -> list[str]:
        return [SHUTDOWN_DELAY, *(f"--serve={model}={self.folder / model}" for model in LAYERS)]

    def add_learner(self) -> None:
        address = self.learner_address
        own = f"--id=4 --join --peers={self.peers} --listen={address} --http={address} --dir={self.folder / LEARNER}"
        words = ["coordinator", *own.split(), *self.member("coordinator", LEARNER), *self.gateway_flags()]
        self.spawn(LEARNER, words, self.slow_sync_env)
        self.millctl(f"members add {LEARNER} --address={address} --learner")
        self.await_ready(LEARNER)

    def add_node(self, name: str, node: Node) -> None:
        """The step size, the batch size and the write delay are the defaults on an H100."""
        flags = (
            f"--model={self.model_folder(node)} --served-model-name={node.model} {mock_cluster.MOCK_ENGINE} "
            f"--kv-blocks={node.pool_tokens // BLOCK_TOKENS} --step-tokens=8192 --max-num-seqs=1024 --threads=1"
        )
        if node.disk:
            flags += f" --kv-disk={self.folder / name}/kv --kv-disk-size={node.disk} --kv-write-delay=30"

        # `mock_environment` counts the bytes of three layers.
        link_tokens = LINK_TOKENS_PER_S * LAYERS[node.model] / 3 / self.slowdown
        timing = f"llama-8b,device=h100,time-scale={self.slowdown * node.slowdown}"
        self.start_node(name, flags, mock_cluster.mock_environment(timing, link_tokens) if node.slowdown else {})

    def terminate(self, name: str) -> None:
        code = self.processes[name].stop()
        self.stop(name)
        if code != 0:
            raise ChildProcessError(f"{name} ended with {code} after SIGTERM")

    def start_again(self, name: str) -> None:
        self.processes[name] = self.starters[name]()
        self.await_ready(name)

    def await_ready(self, name: str) -> None:
        url = self.processes[name].url("health")
        self.wait(f"{name} to be ready", lambda: client.fetch(f"{url}/readyz")[0] == 200)

    def findings(self) -> list[str]:
        checks = json.loads(self.millctl("doctor -o json", (0, 3, 4)))["checks"]
        return [f"{check['name']}: {check['detail']}" for check in checks if check["verdict"] != "ok"]

    def usage(self, name: str) -> Usage:
        pid = self.processes[name].pid
        status = dict(re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()))
        return Usage(int(status["RssAnon"]) / 1024, len(os.listdir(f"/proc/{pid}/fd")), int(status["Threads"]))
