"""Checks of the chart's options, and of the messages that wrong configurations give."""

from __future__ import annotations

import json
import re
from typing import Any

import images
from release import CHART, Release
from shell import Failure, check, run, wait_for

MINIMAL = "--set=image.repository=example.com/millrace,models.a.huggingFace=org/a"
WRONG_VALUES = {
    "image.repository=": "image.repository is required",
    "models=null": "models needs an entry",
    "coordinator.replicas=2": "coordinator.replicas.*1, 3, 5, 7",
    "decode.replica=2": "decode.*replica",
    "decode.kvCacheSize=lots": "decode.kvCacheSize",
    "decode.resources.limits.memory=4GB": "decode.resources.limits.memory",
    "decode.kvHostSize=8GiB": "models.a.decode.kvHostSize needs gpu",
    "decode.gpuMemoryUtilization=90": "decode.gpuMemoryUtilization",
    "prefill.autoscaling.minReplicas=9": "minReplicas exceeds maxReplicas",
    "models.a.dtype=fp8": "models.a.dtype",
    "models.a.volume.nfs.path=/": "models.a needs exactly one of",
    "models.b.dtype=f32": "models.b needs exactly one of",
    "models.Big_One.huggingFace=org/b": "Big_One: the key must be a DNS label",
    "models.b.huggingFace=org/b,models.b.servedName=a": "same servedName",
    "backup.restore=state.mr": "needs backup.volume",
}
OPTIONS = (
    "image.tag=20260101,image.pullSecrets[0].name=registry,api.tlsSecret=tls,api.keySecret=key",
    "coordinator.replicas=5,coordinator.protocolMax=2,coordinator.nodeSelector.disk=ssd",
    "models.a.prefill.autoscaling.enabled=true,models.a.decode.autoscaling.enabled=true",
    "models.b.volume.persistentVolumeClaim.claimName=models,models.b.prefill.replicas=0",
    "models.b.decode.gpu=true,models.b.decode.kvHostSize=8GiB,models.b.decode.gpuMemoryUtilization=0.8",
    "backup.volume.persistentVolumeClaim.claimName=backup,backup.restore=state.mr",
    "networkPolicy.apiFrom[0].ipBlock.cidr=10.0.0.0/8",
)


def chart(release: Release) -> None:
    run("helm", "lint", "--strict", CHART, MINIMAL)
    for setting, pattern in WRONG_VALUES.items():
        try:
            render(setting)
        except Failure as error:
            check(re.search(pattern, str(error).partition("\n")[2]), f"expected {pattern!r}: {error}")
        else:
            raise Failure(f"{setting} was accepted")
    managed = render("certificates.source=cert-manager")
    check(managed.count("kind: Certificate\n") == 5 and "kind: Secret" not in managed, managed)

    specs = admit(release, render(*OPTIONS, namespace=release.namespace))
    gpu = specs["Deployment/b-decode"]["template"]["spec"]["containers"][0]
    check(gpu["image"].endswith("/node-cuda:20260101") and gpu["resources"]["limits"]["nvidia.com/gpu"] == "1", gpu)
    check({"--kv-cache-size=auto", "--kv-host-size=8GiB", "--gpu-memory-utilization=0.8"} <= set(gpu["args"]), gpu)
    check("nvidia" not in str(specs["Deployment/a-decode"]), "one pool's settings reached another")
    check(specs["Deployment/b-prefill"]["replicas"] == 0, "0 replicas did not override the default")
    check(specs["PodDisruptionBudget/coordinator"]["minAvailable"] == 3, "the budget is not the quorum")
    for role in ("prefill", "decode"):
        metric = specs[f"HorizontalPodAutoscaler/a-{role}"]["metrics"][0]["pods"]["metric"]["name"]
        path = f"/api/v1/namespaces/{release.namespace}/pods/{min(release.pods(role))}:9090/proxy/metrics"
        check(f"# TYPE {metric} gauge" in release.kubectl("get", "--raw", path), f"{role} pods lack {metric}")


def errors(release: Release) -> None:
    """Pods that cannot start give the cause in their status, where `kubectl describe` shows it."""
    images.build_cuda()
    volume = {"persistentVolumeClaim": {"claimName": "models"}}
    good = {"volume": volume, "path": "smollm2-135m-instruct"}
    cases = {
        "path": ({"volume": volume, "path": "absent"}, "/models/path/absent.*No such file"),
        "hub": ({"huggingFace": "org/absent"}, "org/absent.*not found"),
        "weights": ({**good, "decode": {"resources": {"limits": {"memory": "128Mi"}}}}, "memory limit"),
        "pool": ({**good, "decode": {"kvCacheSize": "64GiB"}}, "memory limit"),
        # The CUDA image starts and loads LibTorch, which is as far as it gets without the CUDA libraries.
        "cuda": (
            {**good, "decode": {"gpu": True, "kvCacheSize": "64MiB", "resources": {"limits": {"nvidia.com/gpu": 0}}}},
            "/opt/wheels/torch/lib.*libtorch_cuda|libtorch_cuda.*/opt/wheels/torch/lib",
        ),
    }
    settings: dict[str, object] = {f"models.{name}": model for name, (model, _) in cases.items()}
    settings.update({f"{component}.replicas": 1 for component in ("coordinator", "proxy", "decode")})
    settings.update({"models.smollm2": None, "prefill.replicas": 0, "decode.resources.requests.memory": "64Mi"})
    release.helm("install", "wrong", CHART, *release.values(settings))
    wait_for("the pods to fail", lambda: len(failures(release)) == len(cases))
    for name, message in failures(release).items():
        print(f"  {name}: {message.strip()}")
        check(re.search(cases[name][1], message), f"expected {cases[name][1]!r}")
    release.helm("uninstall", "wrong")


def failures(release: Release) -> dict[str, str]:
    messages = {}
    for pod in release.pods("decode", "wrong").values():
        for status in pod["status"].get("initContainerStatuses", []) + pod["status"].get("containerStatuses", []):
            if ended := status["state"].get("terminated") or status["lastState"].get("terminated"):
                messages[pod["metadata"]["labels"]["millrace/model"]] = ended.get("message", ended["reason"])
    return messages


def render(*settings: str, namespace: str = "default") -> str:
    return run("helm", "template", "x", CHART, "-n", namespace, MINIMAL, *(f"--set={each}" for each in settings))


def admit(release: Release, manifests: str) -> dict[str, Any]:
    """Has the API server validate the objects, Pod Security included. Returns their specs by kind and short name."""
    options = ("--dry-run=server", "--validate=strict", "--warnings-as-errors", "-o", "json")
    items = json.loads(release.kubectl("apply", "-f-", *options, stdin=manifests))["items"]
    return {f"{item['kind']}/{item['metadata']['name']}".replace("x-millrace-", ""): item.get("spec") for item in items}
