"""Checks of the chart's options, and of the messages that wrong configurations give."""

from __future__ import annotations

import json
import re
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Iterator

import images
from release import CHART, Release
from shell import Failure, check, run, wait_for

MINIMAL = "--set=image.repository=example.com/millrace,models.a.huggingFace=org/a"
RELEASED_VALUES = Path(__file__).with_name("released-values.yaml")
DIGEST = "sha256:" + "0" * 64
ROLES = ("prefill", "decode")
EVICTABLE = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
WRONG_VALUES = {
    "image.repository=": "image.repository is required",
    "image.tag=0.8.0": "needs images of 0.9.0 or later",
    "coordinator.protocolMax=6": "protocolMax no longer exists",
    "image.architecture=aarch64": "image.architecture.*arm64",
    "models=null": "models needs an entry",
    "coordinator.replicas=2": "coordinator.replicas.*1, 3, 5, 7",
    "decode.replica=2": "decode.*replica",
    "decode.kvCacheSize=lots": "decode.kvCacheSize",
    "decode.resources.limits.memory=4GB": "decode.resources.limits.memory",
    "decode.kvHostSize=8GiB": "models.a.decode.kvHostSize needs gpu",
    "decode.kvOffload=true": "models.a.decode.kvOffload needs gpu",
    "decode.gpuMemoryUtilization=90": "decode.gpuMemoryUtilization",
    "prefill.autoscaling.minReplicas=9": "minReplicas exceeds maxReplicas",
    "huggingFace.peers=false,huggingFace.cacheVolume.hostPath.path=/m": "cacheVolume needs huggingFace.peers",
    "models.a.dtype=fp8": "models.a.dtype",
    "models.a.volume.nfs.path=/": "models.a needs exactly one of",
    "models.b.dtype=f32": "models.b needs exactly one of",
    "models.Big_One.huggingFace=org/b": "Big_One: the key must be a DNS label",
    "models.b.huggingFace=org/b,models.b.servedName=a": "same servedName",
    "backup.restore=state.mr": "needs backup.volume",
    "decode.kvCacheSize=2GiB": "decode.kvCacheSize of 2GiB does not fit in resources.limits.memory of 2Gi",
    "decode.gpu=true,decode.kvHostSize=200GiB,decode.resources.limits.memory=64Gi": "kvHostSize of 200GiB does not fit",
    "decode.gpu=true,decode.kvHostSize=8GiB,decode.kvCacheSize=9GB": "kvHostSize is less than kvCacheSize",
    "decode.gpu=true,decode.resources.limits.memory=1Gi": "limits.memory is 1Gi, but CUDA",
    r"decode.gpu=true,decode.resources.limits.nvidia\.com/gpu=2": "has 2 nvidia.com/gpu.*tensorParallelSize",
    "decode.tensorParallelSize=4,decode.nnodes=3": "decode.nnodes is 3, which does not divide",
    "decode.maxNumBatchedTokens=9,decode.extraArgs[0]=--step-tokens=9": "also set in extraArgs",
    "decode.kvDisk.size=9GiB,decode.resources.limits.ephemeral-storage=9Gi": "ephemeral-storage is 9Gi.*need 21Gi",
    "decode.kvDisk.size=9GiB,decode.kvDisk.claim.size=9G": "claim.size of 9G is less than kvDisk.size",
    "decode.kvDisk.claim.size=9Gi": "claim needs kvDisk.size",
    "decode.kvDisk.claim.size=9Gi,decode.kvDisk.volume.hostPath.path=/a": "either claim or volume",
    "models.a.lora.modules.sql.path=sql": "lora.modules.sql needs huggingFace",
    "models.a.speculativeConfig.method=eagle3": "speculativeConfig needs model",
    "models.a.speculativeConfig.method=medusa": "speculativeConfig.method",
    "models.a.draftModel.path=small": "draftModel needs huggingFace",
    f"image.digests.control={DIGEST}": "image.digests lacks node-cpu",
    "service.nodePort=30080": "nodePort needs service.type",
    "api.keySecret=null": "api.keySecret has no value",
    "api.tlsSecret=null": "api.tlsSecret has no value",
    "api.keysecret=key": "api.*keysecret",
    r"settings.auth\.required=": "auth.required must be true or false",
    r"settings.auth\.required=yes": "auth.required must be true or false",
    r"settings.auth\.require=true": "auth.require",
    "decode.autoscaling.external=true": "external needs autoscaling.enabled",
    "ingress.enabled=true": "ingress.hosts needs",
    "httpRoute.enabled=true": "httpRoute.parentRefs",
    "service.type=LoadBalancer": "service.type LoadBalancer would expose the API without a key.*allowUnprotected",
    "service.type=NodePort": "service.type NodePort would expose",
    "ingress.enabled=true,ingress.hosts[0].host=llm.example.com": "ingress.enabled would expose",
    "httpRoute.enabled=true,httpRoute.parentRefs[0].name=public": "httpRoute.enabled would expose",
}
OPTIONS = (
    "image.tag=20260101,image.pullSecrets[0].name=registry,api.tlsSecret=tls,api.keySecret=key",
    "coordinator.replicas=5,coordinator.nodeSelector.disk=ssd",
    "models.a.prefill.autoscaling.enabled=true,models.a.decode.autoscaling.enabled=true",
    "prefill.autoscaling.target=2048,decode.autoscaling.signal=perPod",
    "models.b.volume.persistentVolumeClaim.claimName=models,models.b.prefill.replicas=0",
    "models.b.decode.gpu=true,models.b.decode.kvHostSize=8GiB,models.b.decode.gpuMemoryUtilization=0.8",
    "backup.volume.persistentVolumeClaim.claimName=backup,backup.restore=state.mr",
    "networkPolicy.apiFrom[0].ipBlock.cidr=10.0.0.0/8",
)
# Those that 9a27f77 lacked.
NEWER_OPTIONS = (
    *(f"image.digests.{image}={DIGEST}" for image in ("control", "node-cpu", "node-cuda")),
    *(
        f"{component}.extraVolumes[0].name=extra,{component}.extraVolumes[0].configMap.name=extra-files,"
        f"{component}.extraVolumeMounts[0].name=extra,{component}.extraVolumeMounts[0].mountPath=/extra"
        for component in ("coordinator", "proxy", "decode")
    ),
    "serviceAccount.create=true,proxy.serviceAccountName=edge,service.type=NodePort,service.nodePort=30080",
    "ingress.enabled=true,ingress.className=nginx,ingress.hosts[0].host=llm.example.com,ingress.tls[0].secretName=tls",
    "models.a.draftModel.huggingFace=org/small,models.b.draftModel.path=small,models.b.decode.tensorParallelSize=2",
    "models.a.lora.modules.x.huggingFace=org/x,models.b.lora.modules.y.path=y,models.b.lora.maxLoras=4",
    "models.a.prefill.kvDisk.size=1GiB,models.a.prefill.kvDisk.claim.size=2Gi",
    "networkPolicy.gatewayFrom[0].podSelector.matchLabels.app=epp",
    r"settings.slo\.ttft_ms=5000,modelDefaults.maxModelLen=8K,models.a.chatTemplate=\{\{ messages \}\}",
)
# The test cluster lacks their definitions.
CUSTOM_RESOURCES = ("httpRoute.enabled=true,httpRoute.parentRefs[0].name=public,api.keySecret=key",)


def rendering() -> None:
    """Everything that `helm template` can show."""
    run("helm", "lint", "--strict", CHART, MINIMAL)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(check_refused, WRONG_VALUES, WRONG_VALUES.values()))
    managed = render("certificates.source=cert-manager")
    check(managed.count("kind: Certificate\n") == 5 and "kind: Secret" not in managed, managed)
    groups = (released_values, gpu_defaults, shared_claim, peer_weights, disks, ranks, data_parallel, speculation)
    for group in (*groups, gpu_options, zones, options, protection, external_autoscaler, cluster_autoscaler):
        group()
    rollout_names()
    tolerations()
    learners()
    architecture()


def architecture() -> None:
    """Every pod keeps to the images' architecture, beside its own selector, which has the last word."""

    def selectors(*settings: str) -> dict[str, Any]:
        return {name: pod["spec"].get("nodeSelector") for name, pod in pod_templates(specs_of(*settings))}

    check(not any(selectors().values()), "no pod selects an architecture by default")
    found = selectors(
        "image.architecture=arm64,decode.nodeSelector.pool=gpu", r"proxy.nodeSelector.kubernetes\.io/arch=amd64"
    )
    expect(found.pop("Deployment/a-decode"), {"kubernetes.io/arch": "arm64", "pool": "gpu"})
    expect(found.pop("Deployment/proxy"), {"kubernetes.io/arch": "amd64"})
    expect(list(found.values()), [{"kubernetes.io/arch": "arm64"}] * max(len(found), 2))


def learners() -> None:
    """Only one of three voters may be evicted, however many coordinators there are."""
    specs = specs_of("coordinator.learners=4")
    coordinators = specs["StatefulSet/coordinator"]
    expect(coordinators["replicas"], 7)
    check("--voters=3" in main_container(coordinators)["args"], coordinators)
    expect(specs["PodDisruptionBudget/coordinator"]["minAvailable"], 6)
    check(re.search(r"coordinators: .*,7=[^,]*\n", render("coordinator.learners=4")), "--peers lacks the learners")


def check_refused(setting: str, pattern: str) -> None:
    try:
        render(setting)
    except Failure as error:
        check(re.search(pattern, str(error).partition("\n")[2]), f"expected {pattern!r}: {error}")
    else:
        raise Failure(f"{setting} was accepted")


def released_values() -> None:
    """`helm upgrade --reuse-values` gives the new templates the defaults of the chart that it replaces."""
    cases = ((), OPTIONS, (*OPTIONS, *NEWER_OPTIONS, *CUSTOM_RESOURCES))
    today = {settings: specs_of(*settings) for settings in cases}
    with tempfile.TemporaryDirectory() as folder:
        reused = shutil.copytree(CHART, Path(folder, "chart"))
        shutil.copy(RELEASED_VALUES, reused / "values.yaml")
        for settings, new in today.items():
            old = specs_of(*settings, chart=reused)
            differing = [name for name in {*old, *new} if old.get(name) != new.get(name)]
            check(old == new, f"with the released values and {settings}, {differing} differ")


def shared_claim() -> None:
    """A pod that names one claim in two volumes never starts."""
    claims = {"b": "models", "c": "other", "d": "models"}
    specs = specs_of(*(f"models.{key}.volume.persistentVolumeClaim.claimName={claim}" for key, claim in claims.items()))
    for name, wanted in {"StatefulSet/coordinator": "aa bb cc db", "Deployment/d-decode": "dd"}.items():
        mounts = main_container(specs[name])["volumeMounts"]
        found = {each["mountPath"]: each["name"] for each in mounts if each["mountPath"].startswith("/models/")}
        expect(found, {f"/models/{pair[0]}": f"model-{pair[1]}" for pair in wanted.split()})
        volumes = [each["name"] for each in specs[name]["template"]["spec"]["volumes"]]
        expect([volume for volume in volumes if volume.startswith("model-")], sorted(set(found.values())))


def peer_weights() -> None:
    def pod(*settings: str) -> Any:
        specs = specs_of("models.a.huggingFace=org/a:Q8_0@v2,models.a.downloadSize=1GB", *settings)
        expect(specs["StatefulSet/coordinator"]["template"]["spec"]["initContainers"][0]["args"][2], "org/a:Q8_0@v2")
        return specs["Deployment/a-decode"]["template"]["spec"]

    usual, kept, alone = pod(), pod("huggingFace.cacheVolume.hostPath.path=/m"), pod("huggingFace.peers=false")
    check("initContainers" not in usual and "--model=org/a:Q8_0@v2" in usual["containers"][0]["args"], usual)
    check({"name": "hub-cache", "emptyDir": {}} in usual["volumes"] and "ephemeral-storage" in str(usual), usual)
    node = usual["containers"][0]
    cache = next(each["value"] for each in node["env"] if each["name"] == "HF_HUB_CACHE")
    check({"name": "hub-cache", "mountPath": cache} in node["volumeMounts"], node)
    check({"name": "hub-cache", "hostPath": {"path": "/m"}} in kept["volumes"], kept)
    # Only the copies of adapters are left.
    expect(kept["containers"][0]["resources"]["requests"]["ephemeral-storage"], "11Gi")
    check({"--model=/models/a", "--no-peer-weights"} <= set(alone["containers"][0]["args"]), alone)
    expect([each["name"] for each in alone["initContainers"]], ["pull-a"])


def zones() -> None:
    def found(*settings: str) -> list[Any]:
        specs = specs_of(*settings)
        envs = [main_container(specs[f"Deployment/a-{role}"])["env"] for role in ("prefill", "decode")]
        named = [[each.get("value") or each["valueFrom"] for each in env if "ZONE" in each["name"]] for env in envs]
        return [*named, flags(main_container(specs["StatefulSet/coordinator"]), "--max-cross-zone")]

    label = [{"fieldRef": {"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"}}]
    expect(found(), [label, label, []])
    expect(found("models.a.prefill.zone=e,zones.maxCrossZoneGbps=0"), [["e"], label, ["--max-cross-zone-gbps=0"]])
    expect(found("zones.label=,zones.maxCrossZoneGbps=2.5"), [[], [], ["--max-cross-zone-gbps=2.5"]])


def gpu_defaults() -> None:
    def resources(settings: str) -> Any:
        return main_container(specs_of(f"decode.gpu=true,{settings}")["Deployment/a-decode"])["resources"]

    specs = specs_of("decode.gpu=true")
    gpu, cpu = main_container(specs["Deployment/a-decode"]), main_container(specs["Deployment/a-prefill"])
    expect(gpu["resources"]["limits"], {"memory": "32Gi", "nvidia.com/gpu": 1})
    storage = {"ephemeral-storage": "11Gi"}
    expect(gpu["resources"]["requests"], {"memory": "32Gi", "cpu": 2, **storage})
    expect(cpu["resources"], {"limits": {"memory": "2Gi"}, "requests": {"memory": "2Gi", "cpu": 1, **storage}})
    for flag in ("--step-tokens", "--max-num-batched-tokens", "--gpu-memory-utilization"):
        expect([flags(gpu, flag), flags(cpu, flag)], [[], []])
    for extra, flag in {"--waiting=8": "--max-num-batched-tokens", "--prompt-step-ms=100": "--step-tokens"}.items():
        specs = specs_of(f"decode.gpu=true,decode.maxNumBatchedTokens=4096,decode.extraArgs[0]={extra}")
        stated = main_container(specs["Deployment/a-decode"])
        expect(flags(stated, "--max-num-batched-tokens") + flags(stated, "--step-tokens"), [f"{flag}=4096"])
    for settings, memory in {
        "decode.kvHostSize=200GiB": "214Gi",
        "decode.kvHostSize=1000GiB,decode.tensorParallelSize=8": "1155Gi",
        "decode.kvCacheSize=60GiB": "67Gi",
        "decode.resources.requests.memory=48Gi": "48Gi",
        "decode.resources.limits.memory=12Gi": "12Gi",
        "models.a.decode.resources.limits.memory=2Gi": "2Gi",
    }.items():
        expect(resources(settings)["limits"]["memory"], memory)
    own = main_container(specs_of("decode.gpu=true,decode.extraArgs[0]=--step-tokens=512")["Deployment/a-decode"])
    expect(flags(own, "--step-tokens"), ["--step-tokens=512"])


def gpu_options() -> None:
    options = "decode.kvOffload=true,decode.ipcLock=true,decode.cacheVolume.hostPath.path=/c"
    for settings, is_set in (((), False), ((options,), True)):
        pod = specs_of("decode.gpu=true", *settings)["Deployment/a-decode"]["template"]["spec"]
        node = pod["containers"][0]
        expect("--kv-offload" in node["args"], is_set)
        expect(node["securityContext"]["capabilities"].get("add"), ["IPC_LOCK"] if is_set else None)
        volume = {"hostPath": {"path": "/c"}} if is_set else {"emptyDir": {}}
        check({"name": "node-cache", **volume} in pod["volumes"], pod)
        check({"name": "node-cache", "mountPath": "/node-cache"} in node["volumeMounts"], node)


def rollout_names() -> None:
    def names(*settings: str) -> list[str]:
        specs = specs_of("models.b.huggingFace=org/b", *settings)
        workloads = ("StatefulSet/coordinator", "Deployment/a-prefill", "Deployment/a-decode", "Deployment/b-decode")
        variables = [each for workload in workloads for each in main_container(specs[workload])["env"]]
        return [each["value"] for each in variables if each["name"] == "MILLRACE_ROLLOUT"]

    coordinator, prefill, decode, other = names()
    expect([coordinator, prefill], [f"{decode},{other}", decode])
    *_, new_decode, same_other = names("models.a.huggingFace=org/a@v2")
    check(new_decode != decode and same_other == other, "only new weights get a new name")


def disks() -> None:
    specs = specs_of("models.a.downloadSize=17GB,decode.kvDisk.size=100GiB")
    requests = [main_container(specs[f"Deployment/a-{role}"])["resources"]["requests"] for role in ROLES]
    expect([each["ephemeral-storage"] for each in requests], ["28Gi", "133Gi"])

    node = main_container(specs_of("models.a.downloadSize=17GB,models.a.lora.cacheSize=3GiB")["Deployment/a-decode"])
    check("--lora-cache-size=3GiB" in node["args"], node)
    expect(node["resources"]["requests"]["ephemeral-storage"], "21Gi")

    cache = "decode.cacheVolume.hostPath.path=/c"
    pool = specs_of("decode.kvDisk.size=100GiB,decode.kvDisk.claim.size=120Gi", cache)["StatefulSet/a-decode"]
    expect(pool["volumeClaimTemplates"][0]["spec"]["resources"]["requests"], {"storage": "120Gi"})
    check("ephemeral-storage" not in str(pool) and "SLOTS" not in str(pool), str(pool))

    shared = [f"{role}.kvDisk.size=1GiB,{role}.kvDisk.volume.hostPath.path=/nvme" for role in ROLES]
    alone, scaled, both = specs_of(shared[1]), specs_of(shared[1], "decode.replicas=5"), specs_of(*shared)
    expect([each["ConfigMap/x-millrace"]["kv-disk-slots.a.decode"] for each in (alone, scaled)], ["2", "5"])
    expect(scaled["Deployment/a-decode"]["template"], alone["Deployment/a-decode"]["template"])
    # Where 9a27f77 kept its records.
    expect(flags(main_container(alone["Deployment/a-decode"]), "--kv-disk="), ["--kv-disk=/kv-disk"])
    for role in ROLES:
        expect(flags(main_container(both[f"Deployment/a-{role}"]), "--kv-disk="), [f"--kv-disk=/kv-disk/a-{role}"])


def ranks() -> None:
    sizes = "decode.gpu=true,decode.tensorParallelSize=4,decode.pipelineParallelSize=2,decode.enableExpertParallel=true"
    wanted = ["--tensor-parallel-size=4", "--pipeline-parallel-size=2", "--enable-expert-parallel"]
    specs = specs_of(sizes)
    one = main_container(specs["Deployment/a-decode"])
    expect([arg for arg in one["args"] if "parallel" in arg or "nnodes" in arg], wanted)
    expect(one["resources"]["limits"], {"memory": "256Gi", "nvidia.com/gpu": 8})
    check(
        {"name": "shm", "mountPath": "/dev/shm"} in one["volumeMounts"] and "NetworkPolicy/a-decode" not in specs, one
    )

    specs = specs_of(sizes, "decode.nnodes=2,decode.kvDisk.size=1GiB,decode.autoscaling.enabled=true")
    group = specs["LeaderWorkerSet/a-decode"]["leaderWorkerTemplate"]
    expect((group["size"], group["restartPolicy"]), (2, "None"))
    hosts = {"--nnodes=2", "--node-rank=$(LWS_WORKER_INDEX)", "--master-addr=$(LWS_LEADER_ADDRESS)", *wanted}
    for template, has_disk in (("leaderTemplate", True), ("workerTemplate", False)):
        each = group[template]["spec"]["containers"][0]
        check(hosts <= set(each["args"]) and each["resources"]["limits"]["nvidia.com/gpu"] == 4, each)
        expect("kv-disk" in str(group[template]), has_disk)
    policy, labels = specs["NetworkPolicy/a-decode"], {"matchLabels": group["workerTemplate"]["metadata"]["labels"]}
    expect(policy["podSelector"], labels)
    expect(policy["ingress"], [{"ports": [{"protocol": "TCP"}], "from": [{"podSelector": labels}]}])
    expect(specs["HorizontalPodAutoscaler/a-decode"]["scaleTargetRef"]["kind"], "LeaderWorkerSet")
    signal = specs["HorizontalPodAutoscaler/a-decode"]["metrics"][0]["external"]["metric"]
    expect(signal, {"name": "millrace_pool_recommended_nodes", "selector": {"matchLabels": {"pool": "decode-a"}}})
    pinned = specs_of("prefill.pinRole=true")
    expect(["--pin-role" in str(pinned[f"Deployment/a-{role}"]) for role in ("prefill", "decode")], [True, False])


def data_parallel() -> None:
    sizes = "decode.gpu=true,decode.dataParallelSize=16,decode.nnodes=2,decode.enableExpertParallel=true"
    more = "decode.kvHostSize=20GiB,decode.kvDisk.size=1GiB,decode.autoscaling.enabled=true,monitoring.podMonitor=true"
    specs = specs_of(sizes, more)
    for template in ("leaderTemplate", "workerTemplate"):
        each = specs["LeaderWorkerSet/a-decode"]["leaderWorkerTemplate"][template]["spec"]["containers"][0]
        check({"--data-parallel-size=16", "--nnodes=2", "--kv-disk=/kv-disk"} <= set(each["args"]), each)
        expect(each["resources"]["limits"], {"memory": "200Gi", "nvidia.com/gpu": 8})
        expect(each["ports"][-1], {"name": "health-dp7", "containerPort": 9104})
    ports = [rule["ports"] for rule in specs["NetworkPolicy/x-millrace"]["ingress"]]
    check({"port": 7015, "protocol": "UDP"} in ports[0] and {"port": 9104, "protocol": "TCP"} in ports[1], str(ports))
    expect(specs["PodMonitor/x-millrace"]["podMetricsEndpoints"][-1]["port"], "health-dp7")
    expect(specs["HorizontalPodAutoscaler/a-decode"]["metrics"][0]["external"]["target"]["averageValue"], "16")
    replicas = specs_of("decode.dataParallelSize=3")["Deployment/a-decode"]
    check(replicas["replicas"] == 6 and "data-parallel" not in str(replicas), replicas)


def speculation() -> None:
    """Both pools get a head, and only the decode pool a draft model."""
    for method, roles in (("eagle3", ROLES), ("draft_model", ("decode",))):
        specs = specs_of(f"models.a.speculativeConfig.method={method},models.a.speculativeConfig.model=org/d")
        flag = f'--speculative-config={{"method":"{method}","model":"/models/a-draft"}}'
        for role in ROLES:
            pool = specs[f"Deployment/a-{role}"]
            expect(flags(main_container(pool), "--speculative"), [flag] if role in roles else [])
            expect("pull-a-draft" in str(pool), role in roles)


def options() -> None:
    specs = specs_of(*OPTIONS, *NEWER_OPTIONS, *CUSTOM_RESOURCES)
    pods = {name: spec["template"]["spec"] for name, spec in specs.items() if spec and "template" in spec}
    for name, pod in pods.items():
        expect(pod["serviceAccountName"], "edge" if "proxy" in name else "x-millrace")
        containers = pod["containers"] + (pod.get("initContainers") or [])
        check(all(each["image"].endswith(f":20260101@{DIGEST}") for each in containers), name)
        has_extra = "prefill" not in name and "settings" not in name
        expect("/extra" in str(pod) and "extra-files" in str(pod["volumes"]), has_extra)
    for name, path in {"a-decode": "/models/a-draft", "b-decode": "/models/b/small"}.items():
        expect(flags(pods[f"Deployment/{name}"]["containers"][0], "--draft"), [f"--draft-model={path}"])
    expect([each["name"] for each in pods["Deployment/a-decode"]["initContainers"]], ["pull-a-draft"])
    check("draft" not in str(pods["StatefulSet/a-prefill"]), "a prefill pod has the draft model")
    expect(specs["Service/x-millrace"]["ports"][0]["nodePort"], 30080)
    rule = specs["Ingress/x-millrace"]["rules"][0]
    expect((rule["host"], rule["http"]["paths"][0]["backend"]["service"]["name"]), ("llm.example.com", "x-millrace"))
    route = {"backendRefs": [{"name": "x-millrace", "port": 8080}], "timeouts": {"request": "0s"}}
    expect(specs["HTTPRoute/x-millrace"]["rules"], [route])
    expect(specs["NetworkPolicy/gateway"]["ingress"][0]["from"], [{"podSelector": {"matchLabels": {"app": "epp"}}}])


def protection() -> None:
    specs = specs_of(r"settings.auth\.required=true")
    expect(flags(main_container(specs["StatefulSet/coordinator"]), "--require"), ["--require-api-key"])
    specs = specs_of("serviceAccount.create=true,responses.s3.url=s3://b,responses.s3.instanceCredentials=true")
    expect([name for name, spec in specs.items() if "serviceAccountName" in str(spec)], ["StatefulSet/coordinator"])


def external_autoscaler() -> None:
    settings = "decode.autoscaling.enabled=true,decode.autoscaling.external=true"
    check("replicas" not in specs_of(settings)["Deployment/a-decode"], "the chart sets replicas")
    check("HorizontalPodAutoscaler" not in render(settings), "the chart makes an autoscaler")


def tolerations() -> None:
    """Only pods that are quickly replaced leave a lost machine early, and the values have the last word."""

    def seconds(*settings: str) -> dict[str, list[int | None]]:
        pods = {name: pod["spec"].get("tolerations", []) for name, pod in pod_templates(specs_of(*settings))}
        return {name: [each.get("tolerationSeconds") for each in given] for name, given in pods.items() if given}

    proxy = {"Deployment/proxy": [20, 20]}
    expect(seconds(), {**proxy, "Deployment/a-prefill": [20, 20], "Deployment/a-decode": [20, 20]})
    expect(seconds("prefill.gpu=true,decode.gpu=true"), proxy)
    claim = "prefill.kvDisk.size=1GiB,prefill.kvDisk.claim.size=2Gi"
    expect(seconds(claim, "decode.nnodes=2,decode.tensorParallelSize=2"), proxy)
    own = "decode.tolerations[0].key=node.kubernetes.io/unreachable,decode.tolerations[0].tolerationSeconds=600"
    found = seconds(own, "prefill.tolerations[0].operator=Exists")
    expect(found, {**proxy, "Deployment/a-prefill": [None], "Deployment/a-decode": [600, 20]})


def cluster_autoscaler() -> None:
    """Only volumes in which a user keeps something stop the Cluster Autoscaler from removing a pod's machine."""
    groups = "decode.tensorParallelSize=2,decode.nnodes=2,decode.kvDisk.size=1GiB,huggingFace.peers=false"
    sockets = "kvSharedMemory.volume.hostPath.path=/run/millrace"
    for settings in (
        (),
        (groups,),
        (sockets,),
        (*OPTIONS, *NEWER_OPTIONS),
        (*OPTIONS, *NEWER_OPTIONS, "huggingFace.peers=false"),
    ):
        expect(blocking_volumes(*settings), {})

    kept = (
        "responses.volume.emptyDir.sizeLimit=1Gi,decode.kvDisk.size=1GiB,decode.kvDisk.volume.hostPath.path=/nvme",
        "decode.extraVolumes[0].name=own,decode.extraVolumes[0].emptyDir.sizeLimit=1Gi",
    )
    coordinator = {"StatefulSet/coordinator": {"responses"}}
    expect(blocking_volumes(*kept), {**coordinator, "Deployment/a-decode": {"kv-disk", "own"}})

    key = EVICTABLE.replace(".", r"\.")
    given = rf"decode.podAnnotations.{key}=own\, kv-disk\,node-cache,decode.podAnnotations.team=ml"
    expect(render(*kept, given).count(EVICTABLE), 3)
    specs = specs_of(*kept, given)
    annotations = {name: pod["metadata"]["annotations"] for name, pod in pod_templates(specs)}
    expect(annotations["Deployment/a-decode"]["team"], "ml")
    expect(
        {name: each.get(EVICTABLE) for name, each in annotations.items()},
        {
            "StatefulSet/coordinator": "model-a",
            "Deployment/proxy": None,
            "Deployment/a-prefill": "hub-cache,node-cache",
            "Deployment/a-decode": "hub-cache,node-cache,own,kv-disk",
        },
    )


def blocking_volumes(*settings: str) -> dict[str, set[str]]:
    """The local volumes of each workload that its annotation does not list. It must list no other kind of volume."""
    blocking = {}
    for name, pod in pod_templates(specs_of(*settings)):
        local = {each["name"] for each in pod["spec"].get("volumes", []) if "emptyDir" in each or "hostPath" in each}
        annotations = pod["metadata"].get("annotations", {})
        listed = set(annotations[EVICTABLE].split(",")) if EVICTABLE in annotations else set()
        check(listed <= local, f"{name} lists {listed}, but its local volumes are {local}")
        if local - listed:
            blocking[name] = local - listed
    return blocking


def pod_templates(specs: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    """Each pod template, with the name of its workload."""
    for name, spec in specs.items():
        kind = name.partition("/")[0]
        if kind in ("Deployment", "StatefulSet", "Job"):
            yield name, spec["template"]
        elif kind == "CronJob":
            yield name, spec["jobTemplate"]["spec"]["template"]
        elif kind == "LeaderWorkerSet":
            yield name, spec["leaderWorkerTemplate"]["leaderTemplate"]
            yield name, spec["leaderWorkerTemplate"]["workerTemplate"]


def chart(release: Release) -> None:
    rendering()
    # A dry run does not create it, and the test pod is refused without it.
    release.kubectl("create", "serviceaccount", "x-millrace", "--save-config")
    admit(release, render(*OPTIONS, *NEWER_OPTIONS, namespace=release.namespace))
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
    no_gpu = {"nvidia.com/gpu": 0, "memory": "2Gi"}
    cases = {
        "path": ({"volume": volume, "path": "absent"}, "/models/path/absent.*No such file"),
        "hub": ({"huggingFace": "org/absent"}, "org/absent.*not found"),
        "weights": ({**good, "decode": {"resources": {"limits": {"memory": "128Mi"}}}}, "memory limit"),
        "pool": ({**good, "decode": {"kvCacheSize": "1900MiB"}}, "memory limit"),
        # The CUDA image starts and loads LibTorch, which is as far as it gets without the CUDA libraries.
        "cuda": (
            {**good, "decode": {"gpu": True, "kvCacheSize": "64MiB", "resources": {"limits": no_gpu}}},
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


def render(*settings: str, namespace: str = "default", chart: Path = CHART) -> str:
    return run("helm", "template", "x", chart, "-n", namespace, MINIMAL, *(f"--set={each}" for each in settings))


def specs_of(*settings: str, chart: Path = CHART) -> dict[str, Any]:
    """What the chart renders, by kind and short name."""
    return specs_in(render(*settings, chart=chart))


def specs_in(manifests: str) -> dict[str, Any]:
    return by_name(items_in(manifests))


def items_in(manifests: str) -> list[Any]:
    """kubectl only turns the YAML into JSON."""
    convert = ("kubectl", "--kubeconfig=/dev/null", "label", "--local", "-f-", "unused=", "-o", "jsonpath={@}{'\\n'}")
    return [json.loads(line) for line in run(*convert, stdin=manifests).splitlines()]


def by_name(items: list[Any]) -> dict[str, Any]:
    """The spec of each object, or a ConfigMap's data."""
    named = {f"{item['kind']}/{item['metadata']['name']}".replace("x-millrace-", ""): item for item in items}
    return {name: item.get("data" if item["kind"] == "ConfigMap" else "spec") for name, item in named.items()}


def main_container(workload: Any) -> Any:
    return workload["template"]["spec"]["containers"][0]


def flags(container: Any, prefix: str) -> list[str]:
    return [arg for arg in container["args"] if arg.startswith(prefix)]


def expect(found: object, wanted: object) -> None:
    check(found == wanted, f"expected {wanted}, found {found}")


def admit(release: Release, manifests: str) -> dict[str, Any]:
    """Has the API server validate the objects, Pod Security included. Returns their specs by kind and short name."""
    options = ("--dry-run=server", "--validate=strict", "--warnings-as-errors", "-o", "json")
    return by_name(json.loads(release.kubectl("apply", "-f-", *options, stdin=manifests))["items"])
