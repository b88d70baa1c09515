"""Where the real scheduler puts the pods of replicas that span machines.

The machines are Node objects without a kubelet. The test creates the pods as LeaderWorkerSet's controller would.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import json
from typing import Any, Iterator

import cluster
from configuration import expect, specs_of
from release import Release
from shell import check, wait_for

ZONE = "topology.kubernetes.io/zone"
LABELS = "leaderworkerset.sigs.k8s.io"
# Each pod takes a whole machine. It tolerates that no kubelet reports.
POOL = "decode.gpu=true,decode.nodeSelector.pool=gpu,decode.tolerations[0].operator=Exists"
TWO_ZONES = ["a"] * 8 + ["b"] * 8
NODE_AFFINITY = ",".join(
    f"decode.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0].{setting}"
    for setting in ("matchExpressions[0].key=pool", "matchExpressions[0].operator=Exists")
)


def zones(release: Release) -> None:
    # The scheduler's default spreading covers the pods of one Service, such as that of a LeaderWorkerSet.
    spec = {"clusterIP": "None", "selector": {f"{LABELS}/name": "pool"}}
    release.kubectl("create", "-f-", stdin=json.dumps(cluster.item("v1", "Service", "pool", spec)))
    spread = ["aa", "aa", "bb", "bb"]
    with machines_in(TWO_ZONES):
        expect(place(release, replicas=4, hosts=2), spread)
        expect(place(release, replicas=4, hosts=4), ["aaaa", "aaaa", "bbbb", "bbbb"])
        expect(place(release, replicas=4, hosts=2, settings=NODE_AFFINITY), spread)
        expect(place(release, replicas=4, hosts=2, settings="zones.strictReplicas=true"), spread)
        expect(place(release, replicas=4, hosts=2, is_leader_last=True), spread)
    with machines_in(["a", "a", "a", "b", "b", "b"]):
        expect(place(release, replicas=3, hosts=2), ["aa", "ab", "bb"])
        strict = place(release, replicas=3, hosts=2, settings="zones.strictReplicas=true")
        check(strict in (["-a", "aa", "bb"], ["-b", "aa", "bb"]), f"strict replicas are in {strict}")
    with machines_in([""] * 4):
        expect(place(release, replicas=2, hosts=2), ["", ""])


@contextlib.contextmanager
def machines_in(zone_names: list[str]) -> Iterator[None]:
    nodes = []
    for number, zone in enumerate(zone_names):
        name = f"gpu-{number}-{zone or 'none'}"
        labels = {"pool": "gpu", "kubernetes.io/hostname": name, **({ZONE: zone} if zone else {})}
        capacity = {"cpu": "64", "memory": "512Gi", "ephemeral-storage": "1Ti", "pods": "10", "nvidia.com/gpu": "1"}
        metadata = {"name": name, "labels": labels}
        nodes.append({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"capacity": capacity}})
    cluster.create(*nodes)
    try:
        yield
    finally:
        cluster.kubectl("delete", "nodes", "--selector=pool=gpu")


def place(release: Release, replicas: int, hosts: int, settings: str = "", is_leader_last: bool = False) -> list[str]:
    """The zones of each replica's pods as sorted letters, with "-" for a pod that fits nowhere."""
    sizes = f"decode.nnodes={hosts},decode.tensorParallelSize={hosts}"
    templates = specs_of(POOL, sizes, *filter(None, [settings]))["LeaderWorkerSet/a-decode"]["leaderWorkerTemplate"]
    indexes = reversed(range(hosts)) if is_leader_last else range(hosts)
    pods = [pod_of(templates, replica, index) for index in indexes for replica in range(replicas)]
    release.kubectl("create", "-f-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": pods}))

    def decided() -> list[Any]:
        found = release.get("pods")["items"]
        return found if all(pod["status"].get("conditions") for pod in found) else []

    letters = collections.defaultdict(list)
    for pod in wait_for("the scheduler", decided):
        zone = pod["spec"].get("nodeName", "").rpartition("-")[2] or "-"
        letters[pod["metadata"]["labels"][f"{LABELS}/group-key"]].append("" if zone == "none" else zone)
    release.kubectl("delete", "pods", "--all", "--force")
    return sorted("".join(sorted(each)) for each in letters.values())


def pod_of(templates: Any, replica: int, index: int) -> Any:
    pod = copy.deepcopy(templates["workerTemplate" if index else "leaderTemplate"])
    labels = {"name": "pool", "group-key": f"key-{replica}", "group-index": str(replica), "worker-index": str(index)}
    pod["metadata"]["labels"].update({f"{LABELS}/{name}": value for name, value in labels.items()})
    pod["metadata"]["name"] = f"pool-{replica}-{index}"
    return {"apiVersion": "v1", "kind": "Pod", **pod}
