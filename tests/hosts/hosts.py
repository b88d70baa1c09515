"""The cluster of the runbook with a host for each process: three coordinators, `millproxy`, and mock nodes with disks.

Nodes sleep for the steps of Llama 8B on an H100. Their flags give them that GPU's pool and step; all else is default.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

sys.path += [str(Path(__file__).resolve().parents[1] / folder) for folder in ("harness", "load")]

import client
import mock_cluster
from cluster import BIN, CHECKOUT, Cluster
from network import Network, enter

COORDINATORS = ("coordinator-1", "coordinator-2", "coordinator-3")
NODES = ("prefill-1", "decode-1", "decode-2", "decode-3")
PROXY = "proxy"
QUIC_PORT = 7000
DATA_PORT = 7001
HTTP_PORT = 8000
HEALTH_PORT = 9000
TIMING = "llama-8b,device=h100"
BLOCK_TOKENS = 16
POOL_TOKENS = 450_000
CONTEXT_TOKENS = 262_144
NODE_FLAGS = f"--checksum-engine=0 --threads=1 --step-tokens=8192 --kv-blocks={POOL_TOKENS // BLOCK_TOKENS}"
# The default of a server that is not started with --exit-with-parent.
SHUTDOWN_DELAY = "--shutdown-delay=2"
LOGS = Path(os.environ.get("MILLRACE_HOSTS_LOGS") or CHECKOUT / "target/hosts")


@dataclass(frozen=True)
class Layout:
    """How a cluster differs from the usual one."""

    nodes: tuple[str, ...] = NODES
    # A token has 16 bytes of KV in each. The mock engine reads them all in every step, which costs CPU time.
    layers: int = 1
    ipv6: bool = False
    # Nodes advertise a second NIC, which only they have.
    kv_network: bool = False
    node_flags: str = ""
    # Further environment variables, by host.
    environments: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


class Hosts(Cluster):
    """A process is named after its host. The logs of all, and `events.log`, are kept in the folder `logs`."""

    def __init__(self, name: str, layout: Layout, binaries: Path = BIN) -> None:
        super().__init__(binaries)
        self.layout = layout
        self.logs = LOGS / name
        shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True)
        self.network = Network(layout.ipv6)
        for host in (*COORDINATORS, PROXY, *layout.nodes):
            self.network.connect(host)
        if layout.kv_network:
            for host in layout.nodes:
                self.network.connect(host, switch=1)
        self.peers = ",".join(f"{number}={host}:{QUIC_PORT}" for number, host in enumerate(COORDINATORS, 1))
        self.url = f"http://{PROXY}:{HTTP_PORT}"
        self.computed_by_ended = 0

    def close(self) -> None:
        try:
            super().close()
        finally:
            self.network.close()

    def launcher(self, name: str) -> list[str]:
        return enter(name)

    def start_all(self) -> None:
        mock_cluster.write_model(self.folder / "model", CONTEXT_TOKENS, self.layout.layers)
        self.millctl(["certs", "init", "--cluster=local", f"--dir={self.folder}/certs"])
        admin = [f"--certs={self.certs('admin', 'admin')}", f"--coordinators={self.peers}"]
        self.millctl(["context", "add", "test", *admin, "--use"])
        for host in (*COORDINATORS, PROXY, *self.layout.nodes):
            self.start(host)
        self.wait_until_ready()

    def start(self, host: str) -> None:
        """Starts the host's process on its present address. It does not wait."""
        self.note(f"start {host}")
        if host == PROXY:
            words = self.proxy_words()
        elif host in COORDINATORS:
            words = self.coordinator_words(host)
        else:
            words = self.node_words(host)
        health = f"--health={self.network.address(host, HEALTH_PORT)}"
        environment = {"MILLRACE_CHECKSUM_TIMING": TIMING} if host in self.layout.nodes else {}
        self.spawn(host, [*words, health], {**environment, **self.layout.environments.get(host, {})})

    def proxy_words(self) -> list[str]:
        gateways = ",".join(f"{host}:{HTTP_PORT}" for host in COORDINATORS)
        listen = self.network.address(PROXY, HTTP_PORT)
        return ["millproxy", f"--listen={listen}", f"--gateways={gateways}", SHUTDOWN_DELAY]

    def coordinator_words(self, host: str) -> list[str]:
        words = ["coordinator", *self.member_flags("coordinator", host), SHUTDOWN_DELAY]
        words += [f"--id={COORDINATORS.index(host) + 1}", f"--peers={self.peers}", f"--dir={self.folder / host}"]
        words.append(f"--listen={self.network.address(host, QUIC_PORT)}")
        words.append(f"--http={self.network.address(host, HTTP_PORT)}")
        return words

    def node_words(self, host: str) -> list[str]:
        role = host.split("-")[0]
        words = [f"{role}-node", *self.member_flags(role, host), *NODE_FLAGS.split(), *self.layout.node_flags.split()]
        words += [f"--coordinators={self.peers}", f"--data-port={DATA_PORT}", f"--kv-disk={self.folder / host}"]
        if self.layout.kv_network:
            words += [f"--listen=0.0.0.0:{QUIC_PORT}", f"--advertise={self.network.address(host, QUIC_PORT, 1)}"]
        else:
            words.append(f"--listen={self.network.address(host, QUIC_PORT)}")
        return words

    def member_flags(self, role: str, host: str) -> list[str]:
        identity = ["--cluster=local", f"--name={host}", f"--certs={self.certs(role, host)}"]
        return [*identity, f"--model={self.folder / 'model'}", "--dtype=bf16"]

    def stop(self, name: str) -> None:
        process = self.processes[name]
        process.stop(signal.SIGKILL)
        with open(self.logs / f"{name}.log", "a") as file:
            file.write(process.log())
        super().stop(name)

    def end(self, host: str, number: int = signal.SIGKILL) -> None:
        """Ends the host's process with a signal. The tokens that it computed still count."""
        if host in self.layout.nodes:
            self.computed_by_ended += self.computed_by(host)
        self.note(f"{signal.Signals(number).name} to {host}")
        self.processes[host].stop(number)
        self.stop(host)

    @contextlib.contextmanager
    def frozen(self, host: str) -> Iterator[None]:
        self.note(f"freeze {host}")
        self.processes[host].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.processes[host].send_signal(signal.SIGCONT)
            self.note(f"thaw {host}")

    @contextlib.contextmanager
    def fault(self, what: str, seconds: float = 0) -> Iterator[Network]:
        """What the block does to the network lasts until it ends, and at least `seconds`."""
        self.note(what)
        until = time.monotonic() + seconds
        try:
            yield self.network
            time.sleep(max(0, until - time.monotonic()))
        finally:
            self.network.repair()
            self.note("repair")

    def computed_by(self, node: str) -> int:
        return int(self.metric_of(node, "millrace_node_step_tokens_sum"))

    def computed(self) -> int:
        """The tokens of all engine steps so far."""
        running = [node for node in self.layout.nodes if node in self.processes]
        return self.computed_by_ended + sum(map(self.computed_by, running))

    def metric_of(self, host: str, name: str) -> float:
        return client.metric(self.processes[host].url("health"), name)

    def leader(self) -> str:
        return str(self.wait("a leader", lambda: self.query("cluster status")["leader"]))

    def findings(self) -> list[str]:
        """What `doctor` does not find in order. Exit codes 3 and 4 say that there is something."""
        checks: list[Any] = json.loads(self.millctl("doctor -o json", (0, 3, 4)))["checks"]
        findings = [f"{check['name']}: {check['detail']}" for check in checks if check["verdict"] != "ok"]
        self.note(f"doctor: {findings}")
        return findings

    def unexpected_findings(self) -> list[str]:
        """The findings of a cluster without a fault. On an overloaded machine, processes and links really are slow."""
        is_overloaded = max(os.getloadavg()[:2]) > 2 * (os.cpu_count() or 1)
        true_of_machine = (" is slow: ", "short of CPU time") if is_overloaded else ()
        return [finding for finding in self.findings() if not any(words in finding for words in true_of_machine)]

    def note(self, event: str) -> None:
        with open(self.logs / "events.log", "a") as file:
            print(datetime.now(timezone.utc).isoformat(timespec="milliseconds"), event, file=file)
