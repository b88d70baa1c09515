"""Runs a command, and ends every process that it started: when it exits, on a signal, or when the caller dies.

A process group would not do, because clusters start groups and sessions of their own. As a subreaper, this process
adopts the command's orphans, so they all remain its descendants.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import time

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
# How long interrupted processes have to remove their files, and how long killed ones have to vanish.
GRACE_S = 3.0
POLL_S = 0.01
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def descendants() -> list[int]:
    children: dict[int, list[int]] = {}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as stat:
            parent = int(stat.read().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(pid))
    found = [os.getpid()]
    for ancestor in found:
        found.extend(children.pop(ancestor, []))
    return found[1:]


def signal_descendants(number: int) -> None:
    for pid in descendants():
        with contextlib.suppress(OSError):
            os.kill(pid, number)


def has_children() -> bool:
    """Reaps the children that have exited."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def interrupt_descendants() -> None:
    signal_descendants(signal.SIGINT)
    deadline = time.monotonic() + GRACE_S
    while has_children() and time.monotonic() < deadline:
        time.sleep(POLL_S)


def kill_descendants() -> None:
    """Repeats, because a process may fork between the listing and the signal."""
    deadline = time.monotonic() + GRACE_S
    while has_children():
        signal_descendants(signal.SIGKILL)
        if time.monotonic() > deadline:
            return
        time.sleep(POLL_S)


def wait(child: int, received: list[int]) -> int:
    """Returns the exit status as a shell reports it. `received` fills with the signals that this process gets."""
    while not received:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid == child:
            return os.WEXITSTATUS(status) if os.WIFEXITED(status) else 128 + os.WTERMSIG(status)
        if not pid:
            time.sleep(POLL_S)
    interrupt_descendants()
    return 128 + received[0]


def main() -> int:
    received: list[int] = []
    for number in STOP_SIGNALS:
        # A hangup stays ignored under nohup.
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, _: received.append(number))
    prctl = ctypes.CDLL(None).prctl
    prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    try:
        child = subprocess.Popen(sys.argv[1:])
    except OSError as error:
        print(error, file=sys.stderr)
        return 127
    status = wait(child.pid, received)
    kill_descendants()
    return status


if __name__ == "__main__":
    sys.exit(main())
