"""Random faults on separate hosts, one after another, under six agents. It needs what `make test-hosts` needs.

Agents start a new session at 105,000 tokens, and disks are small, so that every cache fills and then turns over. After
each fault the cluster recovers, and each process's resident memory and open files are sampled. A restart would hide a
leak, so the proxy, a coordinator and two nodes are cut off and frozen, but never restarted.

It exits with 1 if an answer is wrong, a request fails, `doctor` has a finding at the end, or one of those four
processes grows. A process grows if its median in the last quarter of the run exceeds that in the second quarter by a
fifth and 16 MiB, or by 16 files. A run too short to fill the caches grows.
"""

from __future__ import annotations

import os
import random
import signal
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from hosts import COORDINATORS, DATA_PORT, NODES, PROXY, Hosts, Layout
from network import isolate
from workload import Agents, Script

from rounds import argument_parser, head, row  # isort: skip

MEMBERS = (*COORDINATORS, *NODES)
NEVER_RESTARTED = (PROXY, "coordinator-1", "prefill-1", "decode-1")
SESSION_TOKENS_MAX = 105_000
LAYOUT = Layout(node_flags="--kv-disk-size=128MiB")
MEMORY_GROWTH_MAX = 1.2
MEMORY_SLACK_MIB = 16
FILES_SLACK = 16
RECOVERY_WAIT_MAX_S = 120


@dataclass(frozen=True)
class Sample:
    # From 0 to 3.
    quarter: int
    memory_mib: float
    files: int


class Faults:
    """Each method injects one fault, and repairs it."""

    def __init__(self, cluster: Hosts, seed: int) -> None:
        self.cluster = cluster
        self.random = random.Random(seed)

    def inject(self) -> None:
        faults = [self.cut, self.one_way, self.pair, self.freeze, self.outage, self.damage, self.restart, self.drain]
        self.random.choice(faults)()

    def seconds(self) -> float:
        """Shorter than a lease, or longer."""
        return self.random.choice((1, 2, 3, 8, 15))

    def cut(self) -> None:
        host = self.random.choice(MEMBERS)
        with self.cluster.fault(f"cut {host}", self.seconds()) as network:
            network.cut(host)

    def one_way(self) -> None:
        host = self.random.choice(MEMBERS)
        sender, receiver = self.random.choice(((host, None), (None, host)))
        with self.cluster.fault(f"drop from {sender or 'all'} to {receiver or 'all'}", self.seconds()) as network:
            network.drop(sender, receiver)

    def pair(self) -> None:
        host, other = self.random.sample(MEMBERS, 2)
        with self.cluster.fault(f"cut {host} from {other}", self.seconds()) as network:
            network.cut(host, other)

    def freeze(self) -> None:
        with self.cluster.frozen(self.random.choice((*MEMBERS, PROXY))):
            time.sleep(self.seconds())

    def outage(self) -> None:
        match = self.random.choice(("", "meta l4proto udp"))
        with self.cluster.fault(f"drop all: {match}", min(8, self.seconds())) as network:
            network.drop(match=match)

    def damage(self) -> None:
        host = self.random.choice(MEMBERS)
        match = self.random.choice(("meta length > 1450", "numgen random mod 100 < 2", f"th dport {DATA_PORT}"))
        with self.cluster.fault(f"drop at {host}: {match}", 15) as network:
            network.cut(host, match=match)

    def restart(self) -> None:
        host = self.random.choice([host for host in MEMBERS if host not in NEVER_RESTARTED])
        self.cluster.end(host, self.random.choice((signal.SIGKILL, signal.SIGTERM)))
        time.sleep(self.seconds())
        self.cluster.start(host)

    def drain(self) -> None:
        node = self.random.choice(NODES)
        self.cluster.note(f"drain {node}")
        self.cluster.millctl(f"nodes drain {node} --wait --timeout 200")
        self.cluster.millctl(f"nodes uncordon {node}")


def sample(pid: int, quarter: int) -> Sample:
    resident_pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return Sample(quarter, resident_pages * os.sysconf("SC_PAGE_SIZE") / 2**20, len(os.listdir(f"/proc/{pid}/fd")))


def report_levels(samples: dict[str, list[Sample]]) -> list[str]:
    """Prints each process's medians, and returns the complaints about growth."""
    complaints = []
    head("Process", "Restarted", "MiB by quarter", "Open files by quarter")
    for host, own in samples.items():
        quarters = [[sample for sample in own if sample.quarter == quarter] for quarter in range(4)]
        if not all(quarters):
            return ["the run was too short to sample each quarter"]
        memory = [statistics.median(sample.memory_mib for sample in quarter) for quarter in quarters]
        files = [statistics.median(sample.files for sample in quarter) for quarter in quarters]
        levels = [", ".join(f"{median:.0f}" for median in medians) for medians in (memory, files)]
        row(host, "never" if host in NEVER_RESTARTED else "at times", *levels)
        if host in NEVER_RESTARTED and memory[3] > MEMORY_GROWTH_MAX * memory[1] + MEMORY_SLACK_MIB:
            complaints.append(f"the memory of {host} grows")
        if host in NEVER_RESTARTED and files[3] > files[1] + FILES_SLACK:
            complaints.append(f"the open files of {host} grow")
    return complaints


def lasting_findings(cluster: Hosts) -> list[str]:
    deadline = time.monotonic() + RECOVERY_WAIT_MAX_S
    while (findings := cluster.unexpected_findings()) and time.monotonic() < deadline:
        time.sleep(5)
    return findings


def soak(cluster: Hosts, agents: Agents, faults: Faults, seconds: float) -> list[str]:
    """Prints the results, and returns what is wrong."""
    samples: dict[str, list[Sample]] = {host: [] for host in cluster.processes}
    began = time.monotonic()
    with agents.running() as outcome:
        agents.wait_for_turns()
        while (quarter := int(4 * (time.monotonic() - began) / seconds)) < 4:
            faults.inject()
            cluster.wait_until_ready()
            agents.wait_for_turns()
            for host, process in cluster.processes.items():
                samples[host].append(sample(process.pid, quarter))
            cluster.note(f"levels: { {host: own[-1] for host, own in samples.items()} }")
    print(f"{len(samples[PROXY])} faults; {outcome}; logs in {cluster.logs}\n")
    complaints = [*outcome.errors(), *report_levels(samples), *lasting_findings(cluster)]
    if outcome.wrong_answers():
        complaints.append(f"{outcome.wrong_answers()} answers were wrong")
    return complaints


def main() -> None:
    parser = argument_parser(__doc__)
    parser.add_argument("--minutes", type=float, default=45)
    parser.add_argument("--seed", type=int, default=1, help="chooses the faults")
    parser.add_argument("--pause", type=float, default=2, help="an agent's mean pause between turns, in seconds")
    args = parser.parse_args()
    isolate()
    with Hosts(f"soak-{args.seed}", LAYOUT, args.bin) as cluster:
        cluster.start_all()
        agents = Agents(cluster, Script(pause_s=(args.pause / 2, args.pause * 3 / 2)), SESSION_TOKENS_MAX)
        complaints = soak(cluster, agents, Faults(cluster, args.seed), args.minutes * 60)
    sys.exit("\n".join(complaints) or None)


if __name__ == "__main__":
    main()
