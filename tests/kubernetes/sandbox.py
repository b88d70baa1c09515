"""Isolates the test cluster from the machine: private namespaces, mounts and cgroups, and no route to the outside."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from pathlib import Path

from shell import check, run, wait_for

NODE_IP = "10.244.0.1"
CGROUPS = Path("/sys/fs/cgroup")
CONTROLLERS = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "name=systemd"}
# The kubelet writes these, and no namespace covers them.
GLOBAL_SYSCTLS = (
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
)


def hierarchies() -> dict[str, Path]:
    """This process's cgroup in each v1 hierarchy, by the hierarchy's controllers."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return {
        names: CGROUPS / names.replace("name=", "") / path.lstrip("/")
        for _, names, path in rows
        if CONTROLLERS.intersection(names.split(","))
    }


def obstacle() -> str | None:
    """Why this machine cannot host the cluster."""
    if os.geteuid() != 0:
        return "the test cluster needs root"
    if "memory" not in hierarchies() or not all(os.access(group, os.W_OK) for group in hierarchies().values()):
        return "the test cluster needs writable cgroup v1 hierarchies"
    if not shutil.which("unshare") or subprocess.call(["unshare", "--net", "--mount", "true"]) != 0:
        return "the test cluster needs `unshare` and the right to create namespaces"
    return None


def launch(command: list[str]) -> int:
    """Runs the command in the sandbox, with `--host-pid PID` added. Everything that it starts ends with it."""
    # Below the caller's cgroups, so that the caller's limits still apply.
    groups = [parent / f"millrace-test-{os.getpid()}" for parent in hierarchies().values()]

    def join_groups() -> None:
        for group in groups:
            (group / "cgroup.procs").write_text("0")

    unshare = "setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --cgroup --pid --mount-proc --kill-child"
    # The shell stays as PID 1 and reaps orphaned container shims.
    init = ["bash", "-c", '"$@"; exit $?', "init"]
    with contextlib.ExitStack() as cleanup:
        for group in groups:
            group.mkdir()
            cleanup.callback(remove_cgroup, group)
            for setting in ("cpuset.cpus", "cpuset.mems"):
                if (group / setting).exists():
                    (group / setting).write_text((group.parent / setting).read_text())
        with_pid = ["bash", "-c", 'exec "$@" --host-pid $$', "launch"]
        return subprocess.call([*with_pid, *unshare.split(), *init, *command], preexec_fn=join_groups)


def enter_command(host_pid: str) -> str:
    """A command prefix that enters a running sandbox from the machine."""
    return f"nsenter --target {host_pid} --net --mount --uts --pid=/proc/{host_pid}/ns/pid_for_children"


def remove_cgroup(group: Path) -> None:
    def attempt() -> bool:
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
        return True

    wait_for(f"the processes of {group} to exit", attempt, 0.2)


def prepare(work: Path) -> None:
    """Sets up mounts and the pod network. Only for a process that `launch` started."""
    check(os.getppid() == 1 and not run("ip", "link", "show", "up"), "not inside the sandbox")
    # unshare has already detached the mounts from the machine's.
    run("mount", "--make-rshared", "/")
    run("mount", "-t", "sysfs", "sysfs", "/sys")
    for target in (CGROUPS, "/run"):
        run("mount", "-t", "tmpfs", "tmpfs", target)
    for names, group in hierarchies().items():
        group.mkdir()
        run("mount", "-t", "cgroup", "-o", names.replace("name=", "none,name="), "cgroup", group)
    for name in ("lib", "log", "cache"):
        (work / name).mkdir()
        run("mount", "--bind", work / name, f"/var/{name}")
    # buildah leaves a lock file in /etc/cni.
    for name in ("etc", "etc-work"):
        (work / name).mkdir()
    run("mount", "-t", "overlay", "-o", f"lowerdir=/etc,upperdir={work}/etc,workdir={work}/etc-work", "overlay", "/etc")
    for sysctl in GLOBAL_SYSCTLS:
        real, private = Path("/proc/sys", sysctl), Path("/run", sysctl.replace("/", "."))
        private.write_text(real.read_text())
        run("mount", "--bind", private, real)
    run("hostname", "node")
    # A fixed MAC address, or the bridge would change it as pods come and go.
    network = f"""link set lo up
        link add cni0 address 02:00:00:00:00:01 type bridge
        link set cni0 up
        address add {NODE_IP}/24 dev cni0
        route add default dev cni0
    """
    run("ip", "-batch", "-", stdin=network)
    # Without a route to a name server, lookups of these would only time out.
    Path("/etc/hosts").write_text(f"127.0.0.1 localhost\n{NODE_IP} node\n")
