"""The loads of the sessions benchmark: each is a workload on a cluster, and has cells for its arms and users.

The routine form has small pools, few sessions and short outputs, because a simulation's time goes into decode steps.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

# The SLO then only scores a run.
NOT_TOLD = "--set slo.ttft_ms=0 --set slo.tpot_ms=0"
DISK = "--kv-disk-size 30TB"
ARMS = {
    "default": NOT_TOLD,
    "unlimited": NOT_TOLD,
    "no-sessions": f"{NOT_TOLD} --no-sessions",
    "disk": f"{NOT_TOLD} {DISK}",
    "shared": f"{NOT_TOLD} --kv-shared-size 30TB",
    "no-ids": f"{NOT_TOLD} --no-session-ids",
    "no-marks": f"{NOT_TOLD} --no-cache-marks",
    "slo": "",
    "slo-disk": DISK,
}
WITHOUT_STORAGE = {"disk": "default", "shared": "default", "slo-disk": "slo"}
UNLIMITED_HOST = "--kv-host-size 4TB"
UNLIMITED_POOL = "--kv-host-size 0 --kv-blocks 50000"


@dataclass(frozen=True)
class Recorded:
    """Whole recorded sessions."""

    output_scale: float
    pause_scale: float


@dataclass(frozen=True)
class Load:
    name: str
    # The arguments of `millload plan`, unless it is recorded.
    workload: str | Recorded
    cluster: str
    memory: str
    sessions: int
    # The default arm runs with each of these. The last is about three times what fits.
    users: tuple[int, ...]
    # The other arms run with these.
    arm_users: tuple[int, ...]
    # One user needs fewer sessions, which take long to simulate since no step is shared.
    lone_sessions: int = 2
    unlimited_memory: str = UNLIMITED_HOST
    # The rate of a batch counts its whole time. Sessions with pauses leave the cluster idle towards their end.
    is_batch: bool = False

    def arms(self) -> list[str]:
        """The arms that can differ from the default."""
        kind = self.workload.split()[0] if isinstance(self.workload, str) else "recorded"
        same = {"coding-agents": [], "documents": ["no-ids", "no-marks"]}.get(kind, ["no-marks"])
        return [arm for arm in ARMS if arm not in same]

    def flags(self, arm: str) -> str:
        memory = self.unlimited_memory if arm == "unlimited" else self.memory
        return f"--block-tokens 256 --gateways 3 {self.cluster} {memory} {ARMS[arm]}"


QWEN = "--model qwen3-32b --tensor-parallel-size 2 --prefill 1 --decode 2 --link-gbps 800 --storage-gbps 20"
LLAMA = "--model llama-70b --tensor-parallel-size 4 --slo ttft=10s,tpot=40ms"
ONE_NODE = "--model llama-8b --decode 1 --storage-gbps 20"
FAST_SLO = "--slo ttft=4s,tpot=50ms"
AGENTS = "coding-agents --compact-at 117000"

ROLLOUTS = Load(
    name="rollouts",
    workload="rollouts --context 16000 --task ~1500:0.4 --prompt ~280:0.8 --output ~32:0.8",
    cluster=f"{QWEN} {FAST_SLO} --kv-blocks 160",
    memory="",
    sessions=84,
    users=(1, 21, 28, 35, 84),
    arm_users=(84,),
    is_batch=True,
)
ROLLOUTS_SMALL_HOST = replace(
    ROLLOUTS, name="rollouts-small-host", cluster=f"{QWEN} {FAST_SLO} --kv-blocks 290", memory="--kv-host-size 21GB"
)
ROLLOUTS_ONE_POOL = replace(
    ROLLOUTS,
    name="rollouts-one-pool",
    cluster=f"{ONE_NODE} {FAST_SLO}",
    memory="--kv-blocks 512 --kv-host-size 0",
    unlimited_memory=UNLIMITED_POOL,
    sessions=45,
    users=(1, 12, 15, 19, 45),
    arm_users=(45,),
)
CODING = Load(
    name="coding",
    workload=f"{AGENTS} --turns ~20:0.5 --subagents 0.01 --output-scale 0.2 --pause-max 300 --pause-scale 0.2",
    cluster=f"{LLAMA} --prefill 1 --decode 1 --kv-blocks 600",
    memory="",
    sessions=36,
    users=(1, 8, 16, 24),
    arm_users=(24,),
)
CODING_ONE_POOL = Load(
    name="coding-one-pool",
    workload=f"{AGENTS} --turns ~20:0.5 --subagents 0.01 --scale 0.25 --output-scale 0.05 --pause-max 3",
    cluster=f"{ONE_NODE} {FAST_SLO}",
    memory="--kv-blocks 128 --kv-host-size 0",
    unlimited_memory=UNLIMITED_POOL,
    sessions=16,
    users=(1, 2, 4, 6),
    arm_users=(2, 6),
)
DOCUMENTS = Load(
    name="documents",
    workload="documents --documents 90 --zipf 0.5 --output-scale 0.2 --think-ms ~3000:1",
    cluster=f"{ONE_NODE} {FAST_SLO}",
    memory="",
    sessions=90,
    users=(1, 4, 12),
    arm_users=(1, 12),
    lone_sessions=90,
    is_batch=True,
)
DOCUMENTS_ONE_POOL = replace(
    DOCUMENTS,
    name="documents-one-pool",
    workload="documents --documents 14 --document 3200 --output-scale 0.1",
    memory="--kv-blocks 128 --kv-host-size 0",
    unlimited_memory=UNLIMITED_POOL,
    sessions=28,
    users=(1, 3),
    arm_users=(1,),
    lone_sessions=28,
)
WHOLE = replace(CODING, name="whole", workload=Recorded(output_scale=0.2, pause_scale=0.2), users=(1, 4, 8, 16, 24))
ROUTINE = [
    ROLLOUTS,
    ROLLOUTS_SMALL_HOST,
    ROLLOUTS_ONE_POOL,
    CODING,
    CODING_ONE_POOL,
    DOCUMENTS,
    DOCUMENTS_ONE_POOL,
    WHOLE,
]

FULL_ROLLOUTS = replace(
    ROLLOUTS,
    workload="rollouts --context 24000",
    cluster=f"{QWEN} {FAST_SLO}",
    sessions=256,
    users=(1, 56, 72, 96, 128, 256),
    arm_users=(256,),
)
FULL_CODING = replace(
    CODING,
    workload=f"{AGENTS} --pause-max 300",
    cluster=f"{LLAMA} --prefill 2 --decode 2",
    sessions=200,
    users=(1, 32, 48, 64, 144),
    arm_users=(64, 144),
)
FULL = [
    FULL_ROLLOUTS,
    replace(
        FULL_ROLLOUTS,
        name="rollouts-small-host",
        memory="--kv-host-size 80GB",
        sessions=128,
        users=(1, 32, 40, 48, 64, 128),
        arm_users=(128,),
    ),
    FULL_CODING,
    replace(FULL_CODING, name="whole", workload=Recorded(output_scale=1, pause_scale=1)),
]
