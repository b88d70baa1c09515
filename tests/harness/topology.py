"""Shows a cluster's processes another machine in /sys: sockets, SMT siblings, small NUMA nodes, and where GPUs are.

The files are mounted over the kernel's in a private namespace. Affinity is real; where pages lie cannot be seen.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Sequence

from cluster import Cluster

# Two CPUs that this process may use.
A, B = sorted(os.sched_getaffinity(0))[:2]
BOTH = f"{A}-{B}" if B == A + 1 else f"{A},{B}"

# For each NUMA node, the CPUs of each of its cores.
Machine = Sequence[Sequence[Sequence[int]]]
TWO_SOCKETS: Machine = [[[A]], [[B]]]
ONE_CORE: Machine = [[[A, B]]]

MOUNT = """
for part in devices/system/cpu devices/system/node bus; do
  [ ! -d "$0/$part" ] || mount --bind "$0/$part" "/sys/$part" || exit
done
exec "$@"
"""


class PresentedCluster(Cluster):
    def present(self, machine: Machine, node_mib: int = 16_384, gpu_nodes: Sequence[int] = ()) -> None:
        """`gpu_nodes` has the NUMA node of each null device."""
        files = {f"node/{name}": f"0-{len(machine) - 1}" for name in ("online", "has_memory")}
        files.update({f"cpu/{name}": BOTH for name in ("online", "possible", "present")})
        for node, cores in enumerate(machine):
            files[f"node/node{node}/cpulist"] = ",".join(str(cpu) for core in cores for cpu in core)
            sizes = (f"Node {node} {name}: {node_mib << 10} kB" for name in ("MemTotal", "MemFree"))
            files[f"node/node{node}/meminfo"] = "\n".join(sizes)
            for core in cores:
                siblings = ",".join(map(str, core))
                files.update({f"cpu/cpu{cpu}/topology/thread_siblings_list": siblings for cpu in core})

        files = {f"devices/system/{name}": text for name, text in files.items()}
        for gpu, node in enumerate(gpu_nodes):
            files[f"bus/pci/devices/0000:{gpu:02x}:00.0/numa_node"] = str(node)
        for name, text in files.items():
            path = self.folder / "sys" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n")

    def launcher(self, name: str) -> list[str]:
        namespace = ["unshare", "--user", "--map-root-user", "--mount"]
        return ["taskset", "--cpu-list", BOTH, *namespace, "sh", "-c", MOUNT, str(self.folder / "sys")]

    def stop(self, name: str) -> None:
        """With SIGTERM, since the launcher hides whether it is `millctl`."""
        self.processes.pop(name).close()


def one_thread_on(cpu: int, numa_node: int) -> str:
    """A rank's placement, as a node reports it."""
    return f"1 thread on CPUs {cpu} (NUMA node {numa_node})"


def masks(pid: int) -> set[tuple[int, ...]]:
    """The affinity masks that the threads of a process have."""
    found = set()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(ProcessLookupError):
            found.add(tuple(sorted(os.sched_getaffinity(int(task.name)))))
    return found


def children(pid: int) -> list[int]:
    found: list[int] = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            found += map(int, (task / "children").read_text().split())
    return found
