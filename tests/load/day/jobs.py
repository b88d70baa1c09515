"""The operator's jobs, as docs/operations.md, upgrades.md and fine-tunes.md describe them, and four faults."""

from __future__ import annotations

import contextlib
import functools
import re
import time

import pressure
from deployment import LEARNER, NODES, Node
from traffic import Traffic

# The time in which a real node would load its weights.
LOADING_S = 15
FAULT_S = 60
TUNED = ("decode-tuned-1", "decode-tuned-2")
VOTERS = ("coordinator-1", "coordinator-2", "coordinator-3")
ALL = (
    "quiet stop_reading snapshot roll_nodes roll_coordinators add_gateway add_node rotate_certificates fill_kv_disk "
    "slow_syncs switch_weights switch_back stalls remove_gateway remove_node fill_raft_disk"
)
# What `doctor` must say while a fault lasts.
MUST_SAY = {
    "fill_kv_disk": "^storage: .*disk tier of decode-1",
    "fill_raft_disk": "coordinator-2 .*is full",
    "slow_syncs": "^log disk: ",
    "stalls": "short of CPU time",
}
# What else is true, so that it may say it: at any time, and in or soon after a job.
MAY_ALWAYS_SAY = "^engines: decode-slow is slow"
MAY_SAY = {
    "fill_raft_disk": "coordinator-2 .*entries behind",
    # The fine-tune has only decode nodes.
    "switch_weights": "^models: every prefill node of large stands by",
    "stalls": "^elections: |^quorum: there is none",
}


class Operator:
    """Each public method but `run` is a job."""

    def __init__(self, traffic: Traffic, rest_s: float) -> None:
        self.traffic, self.cluster, self.rest_s = traffic, traffic.cluster, rest_s
        self.done: list[str] = []
        self.complaints: list[str] = []

    def run(self, job: str) -> None:
        self.done.append(job)
        getattr(self, job)()
        time.sleep(self.rest_s)
        self._ask_doctor()

    def quiet(self) -> None:
        time.sleep(4 * self.rest_s)

    def stop_reading(self) -> None:
        self.traffic.add_unread_stream()

    def snapshot(self) -> None:
        self.cluster.millctl(f"snapshot save {self.cluster.folder}/state.mr")
        self.cluster.millctl(f"snapshot inspect {self.cluster.folder}/state.mr")

    def roll_nodes(self) -> None:
        for name in NODES:
            self._restart(name, LOADING_S)

    def roll_coordinators(self) -> None:
        leader = self.cluster.query("cluster status")["leader"]
        for name in sorted(VOTERS, key=lambda name: name == leader):
            if name == leader:
                self.cluster.millctl("members transfer-leader")
            self._restart(name, 2)

    def add_gateway(self) -> None:
        self.cluster.add_learner()

    def remove_gateway(self) -> None:
        self.cluster.terminate(LEARNER)
        self.cluster.millctl(f"members remove {LEARNER}")

    def add_node(self) -> None:
        self.cluster.add_node("decode-2", Node())
        self.cluster.await_ready("decode-2")

    def remove_node(self, name: str = "decode-2") -> None:
        self.cluster.millctl(f"nodes drain {name} --wait --timeout 300")
        self.cluster.terminate(name)

    def rotate_certificates(self) -> None:
        names = " ".join(name for name in ["admin", *self.cluster.processes] if name != "proxy")
        self.cluster.millctl(f"certs rotate --dir {self.cluster.folder}/certs --wait --context test {names}")

    def switch_weights(self) -> None:
        for name in TUNED:
            self.cluster.add_node(name, Node(is_tuned=True))

        def standby() -> set[str]:
            models = self.cluster.query("cluster status")["models"]
            return {name for model in models for weights in model["loaded_weights"] for name in weights["nodes"]}

        self.cluster.wait("the fine-tune's nodes", lambda: standby() >= set(TUNED))
        self.cluster.millctl(f"model switch {TUNED[0]}")

    def switch_back(self) -> None:
        self.cluster.millctl("model switch decode-1")
        for name in TUNED:
            self.remove_node(name)

    def fill_kv_disk(self) -> None:
        self._fill("decode-1", "millrace_node_tier_full_writes_total")

    def fill_raft_disk(self) -> None:
        self._fill("coordinator-2", "millrace_raft_disk_full")

    def slow_syncs(self) -> None:
        """One sync in ten takes 1.5 s, on every coordinator."""
        term = self._term()
        self.cluster.slow_sync.write_text("1500 10")
        self._await_finding()
        self.cluster.slow_sync.unlink()
        if self._term() != term:
            self.complaints.append("slow syncs caused an election")

    def stalls(self) -> None:
        """Two gateways and a node each stand still for more than half of the time, by themselves."""
        with contextlib.ExitStack() as stack:
            for name, run_s in (("coordinator-1", 0.5), ("coordinator-3", 0.4), ("decode-1", 0.5)):
                stall = functools.partial(pressure.stall, [self.cluster.processes[name].pid], 0.6)
                stack.enter_context(pressure.repeatedly(stall, run_s))
            self._await_finding()

    def _restart(self, name: str, down_s: float) -> None:
        self.cluster.terminate(name)
        time.sleep(down_s)
        self.cluster.start_again(name)

    def _term(self) -> int:
        return max(int(member["term"]) for member in self.cluster.query("cluster status")["members"])

    def _fill(self, name: str, metric: str) -> None:
        """Another program takes all free space, also what the process frees. The fault begins when a write fails."""
        filler = self.cluster.folder / name / "filler"
        with filler.open("wb", buffering=0) as file:

            def fill() -> None:
                with contextlib.suppress(OSError):
                    while file.write(bytes(1 << 20)):
                        pass

            with pressure.repeatedly(fill, 1):
                self.cluster.wait("a failed write", lambda: self.cluster.metric(name, metric))
                self._await_finding()
        filler.unlink()

    def _await_finding(self) -> None:
        """Lets a fault last, and asks `doctor` three times meanwhile."""
        findings = []
        for _ in range(3):
            time.sleep(FAULT_S / 3)
            findings += self._ask_doctor()
        if not any(re.search(MUST_SAY[self.done[-1]], finding) for finding in findings):
            self.complaints.append(f"doctor missed {self.done[-1]}")

    def _ask_doctor(self) -> list[str]:
        of_jobs = (table[job] for table in (MUST_SAY, MAY_SAY) for job in self.done[-2:] if job in table)
        patterns = [MAY_ALWAYS_SAY, *of_jobs]
        findings = self.cluster.findings()
        for finding in findings:
            print(f"  doctor: {finding}", flush=True)
            if not re.search("|".join(patterns), finding):
                self.complaints.append(f"a false finding in {self.done[-1]}: {finding}")
        return findings
