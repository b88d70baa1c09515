"""Starts clusters on loopback, waits for them and stops them, for every Python test and benchmark.

`local_cluster` runs `millctl local up`. A `Cluster` can also start its processes one by one, for tests that give them
different flags or kill them. Servers bind port 0 and report their address. Waits end when a process does, so their
limits only have to catch a hang. No process outlives this one, even if this one is killed.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Callable, Iterable, Iterator, Mapping, Union

import client

CHECKOUT = Path(__file__).resolve().parents[2]
DATA = CHECKOUT / "tests/data"
BIN = Path(os.environ.get("MILLRACE_BIN") or CHECKOUT / "target/release").resolve()
WAIT_MAX_S = 300
TAIL_CHARACTERS = 4000
ANY_PORT = "127.0.0.1:0"
# Below the ports that Linux gives out for port 0, and those that `millctl local up` draws.
RESERVED_PORTS = range(12_000, 16_384)
# For a program without --exit-with-parent: a subshell kills its process group when standard input ends.
WATCHDOG = ["/bin/sh", "-c", 'exec 3<&0; (read _ <&3; kill -KILL 0) & exec "$@"', "sh"]

# A string is split at spaces.
Words = Union[str, Iterable[object]]
Environment = Mapping[str, str]


class ClusterError(RuntimeError):
    """A process ended, or a wait timed out. The text ends with the tails of the logs."""


class Process(subprocess.Popen):
    """A server whose output is kept. `env` is its whole environment, by default this process's."""

    def __init__(self, words: Words, env: Environment | None = None, cwd: Path | None = None) -> None:
        self.words = split(words)
        self.files = [tempfile.TemporaryFile() for _ in ("stdout", "stderr")]  # noqa: SIM115 (see `close`)
        watchdog = [] if "--exit-with-parent" in self.words else WATCHDOG
        streams: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": self.files[0], "stderr": self.files[1]}
        super().__init__([*watchdog, *self.words], env=env, cwd=cwd, start_new_session=bool(watchdog), **streams)

    def __exit__(self, *_: object) -> None:
        self.close()

    def log(self) -> str:
        return "".join(map(read, self.files))

    def tail(self) -> str:
        return f"\n--- {' '.join(self.words)}\n{self.log()[-TAIL_CHARACTERS:]}"

    def ready(self, limit_s: float = WAIT_MAX_S) -> str:
        """Waits for the line `ready ...` that every Millrace server prints, and gives the rest of it."""
        line = re.compile("^ready (.*)\n", re.MULTILINE)
        return str(wait_for("its `ready` line", lambda: line.search(read(self.files[0])), [self], limit_s)[1])

    def url(self, port: str) -> str:
        """Of the `http` or `health` port of a coordinator, node or proxy."""
        return f"http://{json.loads(self.ready())[port]}"

    def exit_code(self) -> int:
        """Waits until it ends by itself."""
        wait_for("its end", lambda: self.poll() is not None, [self])
        return self.wait()

    def stop(self, number: int = signal.SIGTERM) -> int:
        """Gives the exit code. A process that outlasts the signal is killed."""
        try:
            self.send_signal(number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.wait(WAIT_MAX_S)
        finally:
            self.kill()
            if self.stdin:
                self.stdin.close()
        return self.wait()

    def close(self, number: int = signal.SIGTERM) -> None:
        self.stop(number)
        for file in self.files:
            file.close()


class Cluster:
    """Named processes and a temporary folder, which all end with `close`. `url` is that of the API."""

    def __init__(self, binaries: Path = BIN, env: Environment | None = None, cwd: Path | None = None) -> None:
        self.binaries, self.env, self.cwd = binaries.resolve(), dict(os.environ if env is None else env), cwd
        self.scratch = tempfile.TemporaryDirectory(prefix="millrace-test-")
        self.folder = Path(self.scratch.name)
        self.processes: dict[str, Process] = {}
        self.starters: dict[str, Callable[[], Process]] = {}
        self.url = self.peers = ""
        # Keeps millctl away from the user's own clusters.
        self.admin = {"XDG_CONFIG_HOME": str(self.folder), "XDG_STATE_HOME": str(self.folder)}

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            stack.callback(self.scratch.cleanup)
            for name in self.processes:
                stack.callback(self.stop, name)

    def spawn(self, name: str, words: Words, env: Environment | None = None, cwd: Path | None = None) -> Process:
        """Runs one of the programs, with `env` added to the cluster's. It does not wait."""
        program, *flags = split(words)
        if name in self.processes:
            raise ValueError(f"{name} runs already")

        # A restart takes the cluster's programs and environment as they are then.
        def start() -> Process:
            command = [*self.launcher(name), self.binaries / program, *flags, "--exit-with-parent"]
            return Process(command, {**self.env, **(env or {})}, cwd or self.cwd)

        self.starters[name] = start
        self.processes[name] = self.starters[name]()
        return self.processes[name]

    def launcher(self, name: str) -> list[str]:
        """The words before a process's program. A cluster on separate hosts enters the host with them."""
        return []

    def stop(self, name: str) -> None:
        """Kills a server. `millctl` gets SIGTERM instead, so that it stops its own processes first."""
        process = self.processes.pop(name)
        process.close(signal.SIGTERM if Path(process.words[0]).name == "millctl" else signal.SIGKILL)

    def restart_stopped(self) -> None:
        for name in self.starters.keys() - self.processes.keys():
            self.processes[name] = self.starters[name]()

    def up(self, model: object, flags: Words = "", env: Environment | None = None) -> None:
        """Runs `millctl local up` until it serves. Its own --wait limits that, after any download."""
        words = ["millctl", "local", "up", "--model", model, "--http", ANY_PORT, "--dir", self.folder / "cluster"]
        millctl = self.spawn("millctl", [*words, *split(flags)], {**self.admin, **(env or {})})
        self.url = millctl.ready(math.inf).rstrip("/")
        self.admin["MILLRACE_DIR"] = str(self.folder / "cluster")

    def start_coordinators(self, count: int, flags: Words, env: Environment | None = None) -> list[str]:
        """Starts coordinator-1 and so on, and gives their URLs. Each has the same addresses after a restart."""
        self.millctl(["certs", "init", "--cluster=local", f"--dir={self.folder}/certs"])
        quic = {number: f"127.0.0.1:{reserve_port()}" for number in range(1, count + 1)}
        self.peers = ",".join(f"{number}={address}" for number, address in quic.items())
        for number, address in quic.items():
            name = f"coordinator-{number}"
            own = [f"--id={number}", f"--peers={self.peers}", f"--listen={address}", f"--http={address}"]
            own += [f"--dir={self.folder / name}", *self.member("coordinator", name)]
            self.spawn(name, ["coordinator", *own, *split(flags)], env)
        admin = [f"--certs={self.certs('admin', 'admin')}", f"--coordinators={self.peers}"]
        self.millctl(["context", "add", "test", *admin, "--use"])
        urls = [process.url("http") for process in self.named("coordinator")]
        self.url = urls[0]
        return urls

    def start_node(self, name: str, flags: Words, env: Environment | None = None, host: str = "") -> Process:
        """A prefill node if its name begins so, or else a decode node. `host` names one of its several processes."""
        role = "prefill" if name.startswith("prefill") else "decode"
        own = [f"--coordinators={self.peers}", *self.member(role, name)]
        return self.spawn(host or name, [f"{role}-node", *own, *split(flags)], env)

    def start_proxy(self, flags: Words = "", env: Environment | None = None) -> None:
        gateways = ",".join(json.loads(process.ready())["http"] for process in self.named("coordinator"))
        own = [f"--listen={ANY_PORT}", f"--health={ANY_PORT}", f"--gateways={gateways}"]
        self.url = self.spawn("proxy", ["millproxy", *own, *split(flags)], env).url("http")

    def member(self, role: str, name: str) -> list[str]:
        return ["--cluster=local", f"--name={name}", f"--certs={self.certs(role, name)}", f"--health={ANY_PORT}"]

    def certs(self, role: str, name: str) -> Path:
        folder = self.folder / "certs" / name
        if not folder.exists():
            self.millctl(["certs", "issue", f"--dir={folder.parent}", f"--role={role}", f"--name={name}"])
        return folder

    def wait_until_ready(self, further_ranks: int = 0) -> None:
        """Until every process is ready and every gateway can use every node. A further data-parallel rank is a node."""
        urls = [process.url("health") for process in self.processes.values()]
        self.wait("/readyz", lambda: all(client.fetch(f"{url}/readyz")[0] == 200 for url in urls))
        gateways = [process.url("health") for process in self.named("coordinator")]
        nodes = len(self.named("prefill", "decode")) + further_ranks
        self.wait("usable nodes", lambda: all(client.metric(url, "millrace_node_usable") == nodes for url in gateways))

    def wait(self, what: str, probe: Callable[[], Any]) -> Any:
        return wait_for(what, probe, self.processes.values())

    def named(self, *prefixes: str) -> list[Process]:
        return [process for name, process in self.processes.items() if name.startswith(prefixes)]

    def log(self, prefix: str) -> str:
        """Of the running processes whose names begin so, also those of `millctl local up`."""
        files = sorted(self.folder.glob(f"cluster/logs/{prefix}*.log"))
        return "".join([*(process.log() for process in self.named(prefix)), *(file.read_text() for file in files)])

    def metric(self, prefix: str, name: str) -> float:
        return sum(client.metric(process.url("health"), name) for process in self.named(prefix))

    def millctl(self, words: Words, codes: Iterable[int] = (0,)) -> str:
        """What a command prints. Another exit code raises ChildProcessError."""
        env = {name: value for name, value in self.env.items() if name not in ("MILLRACE_DIR", "MILLCTL_CONTEXT")}
        command = split([self.binaries / "millctl", *split(words)])
        env.update(self.admin)
        done = subprocess.run(command, env=env, cwd=self.cwd, capture_output=True, text=True, check=False)
        if done.returncode not in codes:
            raise ChildProcessError(f"{' '.join(command)}: exit code {done.returncode}\n{done.stderr}")
        return done.stdout

    def query(self, words: Words) -> Any:
        """A command's JSON. Exit code 3 only says that the cluster is degraded."""
        return json.loads(self.millctl([*split(words), "-o", "json"], (0, 3)))


@contextlib.contextmanager
def local_cluster(binaries: Path, model: object, flags: Words, env: Environment | None = None) -> Iterator[Cluster]:
    """A cluster of `millctl local up` that serves. `env` is added to this process's."""
    with Cluster(binaries) as cluster:
        cluster.up(model, flags, env)
        yield cluster


def copy_model(folder: Path, context: int, *sources: str) -> Path:
    """Writes a model with another context, made of these folders of tests/data."""
    for source in sources:
        shutil.copytree(DATA / source, folder, dirs_exist_ok=True)
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, "max_position_embeddings": context}))
    return folder


def wait_for(what: str, probe: Callable[[], Any], watched: Iterable[Process] = (), limit_s: float = WAIT_MAX_S) -> Any:
    """The probe's first true result. An OSError, such as a refused connection, means not yet."""
    deadline, watched, last = time.monotonic() + limit_s, list(watched), ""
    while True:
        # Before the probe, which then sees all that they wrote.
        ended = [process for process in watched if process.poll() is not None]
        try:
            if found := probe():
                return found
        except OSError as error:
            last = f": {error}"
        for process in ended:
            raise ClusterError(f"{process.words[0]} ended with {process.returncode} before {what}{process.tail()}")
        if time.monotonic() > deadline:
            raise ClusterError(f"timed out waiting for {what}{last}{''.join(map(Process.tail, watched))}")
        time.sleep(0.05)


def reserve_port() -> int:
    """A TCP and UDP port of 127.0.0.1, for a server that must be named before it starts or cannot report its port.

    An abstract socket keeps other users of this function from it until this process ends.
    """
    for port in RESERVED_PORTS:
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as claim:
            claim.bind(f"\0millrace-port-{port}")
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
            claim.detach()
            return port
    raise ClusterError(f"no port is free in {RESERVED_PORTS}")


def split(words: Words) -> list[str]:
    return words.split() if isinstance(words, str) else [str(word) for word in words]


def read(file: Any) -> str:
    """Leaves the offset, which the writing process shares."""
    return os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode(errors="replace")
