"""Measures KV transfer over a link with delay and loss, beside TLS over TCP, and how the two share that link.

The ends are those of `millbench --only wire`, in two network namespaces. This process joins them through two TUN
devices, since not every kernel has netem. Each direction has a rate, a drop-tail queue, a delay and random loss.
Python carries about 300 Mb/s. Needs `unshare`, `nsenter`, `ip` and /dev/net/tun.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import fcntl
import json
import os
import random
import select
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

INSIDE = "MILLRACE_NETWORK_NAMESPACE"
SENDER, RECEIVER = "10.78.0.1", "10.78.0.2"
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
# The link's clock advances in such steps, which bounds its CPU time.
TICK_S = 0.0005
OURS = "Millrace"


class Direction:
    def __init__(self, source: int, sink: int) -> None:
        self.source, self.sink, self.busy_until = source, sink, 0.0
        self.flying: collections.deque[tuple[float, bytes]] = collections.deque()
        self.bytes_by_protocol: collections.Counter[int] = collections.Counter()

    def step(self, link: Link, now: float) -> None:
        with contextlib.suppress(BlockingIOError):
            while packet := os.read(self.source, 2048):
                if self.busy_until <= now + link.buffer_s:
                    self.busy_until = max(self.busy_until, now) + len(packet) / link.bytes_per_s
                    if random.random() >= link.loss:
                        self.flying.append((self.busy_until + link.rtt_s / 2, packet))
        while self.flying and self.flying[0][0] <= now:
            packet = self.flying.popleft()[1]
            self.bytes_by_protocol[packet[9]] += len(packet)
            os.write(self.sink, packet)


class Link:
    """Between this namespace, which has the senders, and that of `holder`."""

    def __init__(self, args: argparse.Namespace, holder: int) -> None:
        self.bytes_per_s, self.rtt_s, self.buffer_s = args.mbps * 1e6 / 8, args.rtt_ms / 1e3, args.buffer_ms / 1e3
        self.loss, self.longest_pause_s = 0.0, 0.0
        self.far = ["nsenter", f"--net=/proc/{holder}/ns/net"]
        near, far = tun("near"), tun("far")
        subprocess.run(["ip", "link", "set", "far", "netns", str(holder)], check=True)
        for enter, device, address in (([], "near", SENDER), (self.far, "far", RECEIVER)):
            script = f"ip address add {address}/24 dev {device} && ip link set {device} txqueuelen 10000 up"
            # The default buffers would hold TCP back on a fast link.
            script += "".join(f" && echo 4096 131072 67108864 >/proc/sys/net/ipv4/tcp_{way}mem" for way in "rw")
            script += " && echo 1 >/proc/sys/net/ipv4/tcp_no_metrics_save"
            subprocess.run([*enter, "sh", "-c", script], check=True)
        self.forward, self.back = Direction(near, far), Direction(far, near)
        self.is_up, self.thread = True, threading.Thread(target=self.run)
        self.thread.start()

    def close(self) -> None:
        self.is_up = False
        self.thread.join()

    def run(self) -> None:
        last = time.monotonic()
        while self.is_up:
            time.sleep(TICK_S)
            now = time.monotonic()
            self.longest_pause_s, last = max(self.longest_pause_s, now - last), now
            self.forward.step(self, now)
            self.back.step(self, now)


def tun(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
    return device


class Process:
    def __init__(self, stack: contextlib.ExitStack, words: list[str], **env: str) -> None:
        pipe = subprocess.PIPE
        self.child = stack.enter_context(subprocess.Popen(words, stdin=pipe, stdout=pipe, env={**os.environ, **env}))
        stack.callback(self.child.kill)

    def say(self, lines: bytes) -> None:
        assert self.child.stdin
        self.child.stdin.write(lines)
        self.child.stdin.flush()

    def hear(self, word: str) -> list[str]:
        assert self.child.stdout
        line = self.child.stdout.readline() if select.select([self.child.stdout], [], [], 600)[0] else b""
        words = line.decode().split()
        if words[:1] != [word]:
            sys.exit(f"waited for {word!r}, heard {line!r}")
        return words[1:]


class Bench:
    def __init__(self, args: argparse.Namespace, link: Link, certs: Path) -> None:
        self.args, self.link, self.certs = args, link, certs

    @contextlib.contextmanager
    def sender(self, path: str, mib: int) -> Iterator[Process]:
        """`path` is OURS, or TCP's congestion control."""
        kind = "Ours" if path == OURS else "Tls"
        if path != OURS:
            subprocess.run(["ip", "route", "replace", RECEIVER, "dev", "near", "congctl", path], check=True)
        setup = {"kind": kind, "cell_bytes": 1 << 16, "bytes": mib << 20, "datagram_max": 8952, "digests": True}
        end = [str(self.args.bin / "millbench"), "--wire-end", json.dumps(setup)]
        env = {"MILLRACE_DATA_CONNECTIONS": str(self.args.data_connections)}
        with contextlib.ExitStack() as stack:
            words = [*self.link.far, *end, str(self.certs / "decode")]
            address = Process(stack, words, MILLBENCH_ADDRESS=RECEIVER, **env).hear("ready")
            sender = Process(stack, [*end, str(self.certs / "prefill"), *address], MILLBENCH_ADDRESS=SENDER, **env)
            sender.hear("ready")
            yield sender

    def goodput(self, path: str) -> str:
        """A new connection's first round, and then the median and range of the others, in Mb/s."""
        is_slow = path in ("cubic", "reno") and self.link.loss > 0
        with self.sender(path, max(1, self.args.mib // 16) if is_slow else self.args.mib) as sender:
            rates = []
            for _ in range(1 + self.args.rounds):
                sender.say(b"go\n")
                size, seconds, _ = map(float, sender.hear("done"))
                rates.append(size * 8e-6 / seconds)
        first, *rest = rates
        return f"{first:.1f} | {statistics.median(rest):.1f} ({min(rest):.1f}-{max(rest):.1f})"

    def shares(self, control: str) -> str:
        """What each of two flows at once puts through the link, with headers, in Mb/s."""
        with self.sender(OURS, self.args.mib) as ours, self.sender(control, self.args.mib) as tcp:
            for sender in (ours, tcp):
                sender.say(b"go\n" * 1000)
            time.sleep(self.args.share_seconds / 4)
            before = self.link.forward.bytes_by_protocol.copy()
            time.sleep(self.args.share_seconds)
            carried = self.link.forward.bytes_by_protocol - before
            if any(sender.child.poll() is not None for sender in (ours, tcp)):
                sys.exit("a sender has ended")
        protocols = (socket.IPPROTO_UDP, socket.IPPROTO_TCP)
        return " | ".join(f"{carried[protocol] * 8e-6 / self.args.share_seconds:.1f}" for protocol in protocols)

    def report(self) -> None:
        args, link = self.args, self.link
        print(f"{args.mbps:g} Mb/s, {args.rtt_ms:g} ms round trip, {args.buffer_ms:g} ms of queue\n")
        print("| Loss, % | Path | First round, Mb/s | Later rounds, Mb/s |\n|---:|---|---:|---:|")
        for percent in args.loss:
            link.loss = percent / 100
            for path in (OURS, *args.tcp):
                print(f"| {percent:g} | {path} | {self.goodput(path)} |", flush=True)
        link.loss = 0
        print("\n| Sharing with | Millrace, Mb/s | TCP, Mb/s |\n|---|---:|---:|")
        for control in args.share_with:
            print(f"| {control} | {self.shares(control)} |", flush=True)
        print(f"\nThe emulated link paused for at most {link.longest_pause_s * 1e3:.0f} ms.")


def arguments() -> argparse.Namespace:
    offered = Path("/proc/sys/net/ipv4/tcp_available_congestion_control")
    controls = [name for name in offered.read_text().split() if name != "reno"] if offered.exists() else ["cubic"]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, required=True, help="the folder of millbench and millctl")
    parser.add_argument("--mbps", type=float, default=100)
    parser.add_argument("--rtt-ms", type=float, default=30)
    parser.add_argument("--buffer-ms", type=float, default=30)
    parser.add_argument("--loss", type=float, nargs="*", default=[0, 0.1, 1], help="percent, in each direction")
    parser.add_argument("--tcp", nargs="*", default=controls, help="congestion controls to compare with")
    parser.add_argument("--share-with", nargs="*", default=controls, help="congestion controls to share the link with")
    parser.add_argument("--share-seconds", type=float, default=40)
    parser.add_argument("--mib", type=int, default=64, help="of a round; Cubic moves a sixteenth under loss")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--data-connections", type=int, default=1)
    return parser.parse_args()


def main() -> None:
    args = arguments()
    if INSIDE not in os.environ:
        # Only the first namespace lists the congestion controls.
        lists = ["--tcp", *args.tcp, "--share-with", *args.share_with]
        os.execvpe("unshare", ["unshare", "-rn", sys.executable, *sys.argv, *lists], {**os.environ, INSIDE: "1"})
    with contextlib.ExitStack() as stack:
        certs = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        issue = [["issue", "--role", role, "--name", role] for role in ("prefill", "decode")]
        for words in (["init"], *issue):
            subprocess.run([args.bin / "millctl", "certs", *words, "--dir", certs], check=True, capture_output=True)
        holder = Process(stack, ["unshare", "--net", "sh", "-c", "echo ready; read _"])
        holder.hear("ready")
        link = stack.enter_context(contextlib.closing(Link(args, holder.child.pid)))
        Bench(args, link, certs).report()


if __name__ == "__main__":
    main()
