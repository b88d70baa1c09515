"""Operations and faults on a running release.

They run in any order. Each begins with what `prepare` establishes, and with whatever KV and tenants the others left.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shlex
import signal
import urllib.request
from pathlib import Path
from typing import Any
from unittest import mock

from load import streaming
from machine import Machine
from release import CHART, MILLCTL, Release, container
from shell import check, run, wait_for


def install(release: Release) -> None:
    release.upgrade({})
    check_serving(release)
    release.check_golden(rows=3)
    check(release.complete("wrong-key")[0] == 401, "a wrong API key was accepted")
    for name, pod in release.pods().items():
        check(container(pod)["restartCount"] == 0, f"{name} restarted: {container(pod)}")
    check("smollm2" in release.helm("test", "millrace", "--logs"), "helm test did not reach the model")
    wait_for("helm to delete its test pod", lambda: not release.pods("test"))


def prepare(release: Release) -> None:
    """Undoes the settings of the scenario before."""
    release.reset()
    check_serving(release)


def notes(release: Release) -> None:
    """The commands in the chart's notes work as printed."""
    commands = [line for line in release.helm("get", "notes", "millrace").splitlines() if line.startswith("  ")]
    script = "\n".join(["trap 'kill $!' EXIT", *commands])
    output = run("env", f"KUBECONFIG={release.kubeconfig}", "bash", "-ec", script)
    check("Paris" in output and "millrace-coordinator-3" in output and release.admin_key in output, output)


def files(release: Release) -> None:
    """Files reach the millctl in a pod, and leave it, through standard input and output."""
    looked_up = release.kubectl(*MILLCTL, "cache", "lookup", "--prompt", "@/dev/stdin", "-o", "json", stdin="a b c")
    check(json.loads(looked_up)["prompt_tokens"] == 3, looked_up)
    saved = release.work / "state.mr"
    save = ["kubectl", "--kubeconfig", str(release.kubeconfig), "-n", release.namespace, *MILLCTL]
    run("bash", "-c", f"{shlex.join(save)} snapshot save - > {shlex.quote(str(saved))}")
    state = json.loads(run(release.binaries / "millctl", "snapshot", "inspect", saved, "-o", "json"))
    check(set(release.pods("prefill,decode")) <= {node["name"] for node in state["nodes"]}, str(state))


def metrics(release: Release) -> None:
    """The Service shows a tenant's usage only to that tenant and to the admin key."""
    key = release.millctl("tenants", "create", "metered")["key"]
    wait_for("the tenant's key", lambda: release.complete(key)[0] == 200)
    # Each gateway counts its own requests, and the proxy takes the gateways in turn.
    wait_for("its own usage", lambda: served_tenants(release, key, key) == {"metered"}, 0)
    wait_for("all usage", lambda: "metered" in served_tenants(release, release.admin_key, key), 0)
    for _ in range(3):
        check(release.fetch("/metrics", None)[0] == 401, "/metrics needs no key")
        check(served_tenants(release, key, key) <= {"metered"}, "a tenant sees another")
        check(served_tenants(release, release.key, key) <= {"default"}, "the API key shows a tenant")
    probed = (f"/api/v1/namespaces/{release.namespace}/pods/{pod}:9090/proxy" for pod in release.pods("coordinator"))
    check(any("metered" in release.kubectl("get", "--raw", f"{pod}/metrics") for pod in probed), "port 9090 lacks it")


def settings(release: Release) -> None:
    """A Job applies the chart's settings, and another one their change. No server restarts."""
    before = release.containers()
    for value, status in ((100, 400), ("", 200)):
        release.upgrade({"settings": {"request.tokens_max": value}})
        release.helm("upgrade", "millrace", CHART, "--reuse-values", "--wait", "--wait-for-jobs")
        [setting] = release.millctl("config", "get", "request.tokens_max")["settings"]
        check(setting["value"] == (value or setting["default"]), str(setting))
        wait_for_status(release, status, prompt=list(range(100)))
        check(len(release.get("jobs")["items"]) == 1, "an earlier Job stays")
    check(release.containers() == before, "a container restarted")


def models(release: Release) -> None:
    """A Job adds a model, and another one removes it. No coordinator restarts."""
    before = {name: pod["metadata"]["uid"] for name, pod in release.pods("coordinator").items()}
    pools = {"prefill": {"replicas": 0}, "decode": {"replicas": 1}, "lora": {"cacheSize": "100MiB"}}
    second = {"huggingFace": "test/tiny", **pools}
    for value, status in ((second, 200), (None, 404)):
        release.upgrade({"models.second": value})
        wait_for_status(release, status, model="second")
    after = {name: pod["metadata"]["uid"] for name, pod in release.pods("coordinator").items()}
    check(after == before, "a coordinator was replaced")


def wait_for_status(release: Release, status: int, **body: Any) -> None:
    wait_for(f"status {status}", lambda: release.complete(**body)[0] == status)


def forget(release: Release) -> None:
    """A pod is lost without a word, as with its machine. Once it is replaced, its name is gone and all is well."""
    name, pod = min(release.pods("decode").items())
    send_signal(pod, "SIGSTOP")
    release.kubectl("delete", "pod", name, "--force")
    release.settle()
    wait_for(f"{name} to be forgotten", lambda: name not in json.dumps(release.millctl("nodes", "list")))
    wait_for("health", lambda: release.millctl("cluster", "status", "--check") and release.millctl("doctor"))
    release.check_golden()


def hung_start(release: Release) -> None:
    """A node whose start hangs on its model's storage exits with the phase, and serves after its restart."""

    def exits() -> list[Any]:
        statuses = map(container, release.pods("decode").values())
        states = [status.get(key, {}) for status in statuses for key in ("state", "lastState")]
        return [state["terminated"] for state in states if "terminated" in state]

    release.upgrade({"decode.extraArgs": ["--startup-timeout=10"]})
    models = Path(release.get("persistentvolume/models")["spec"]["local"]["path"])
    # A lease blocks other processes' open() for 45 s. Its holder gets SIGIO, which would end it.
    signal.signal(signal.SIGIO, signal.SIG_IGN)
    with (models / "smollm2-135m-instruct/config.json").open() as config:
        fcntl.fcntl(config, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        release.kubectl("delete", "pod", min(release.pods("decode")))
        ended = wait_for("the node to exit", exits)[0]
    check(ended["exitCode"] == 1 and re.search("no progress .* while opening the model", ended["message"]), str(ended))
    release.settle()
    check(any(container(pod)["restartCount"] for pod in release.pods("decode").values()), "no container restarted")
    check_serving(release)
    release.check_golden()


def kv_disk(release: Release) -> None:
    """A prompt from before a rollout is read from disk after it: with a claim for each pod, and with one for all."""
    shared = release.create_claim("kv-disk")
    for first, disk in ((1000, {"claim": {"size": "1Gi"}}), (2000, {"volume": shared})):
        release.upgrade({"prefill.kvDisk": {"size": "256MiB", **disk}})
        check_disk_survives(release, list(range(first, first + 100)))


def shared_memory(release: Release) -> None:
    """Pods of one machine pass KV through shared memory, although each has its own network and processes."""
    release.upgrade({"kvSharedMemory.volume": release.create_claim("kv-sockets")})
    release.check_golden()
    checks = wait_for("health", lambda: release.millctl("doctor"))["checks"]
    check(any(each["detail"].startswith("shared memory from") for each in checks), f"KV took QUIC: {checks}")


def ranks(release: Release) -> None:
    """A prefill pod of two pipeline ranks sends KV to a decode pod of three tensor ranks: SmolLM2 has nine heads."""
    sizes = {"prefill.pipelineParallelSize": 2, "decode.tensorParallelSize": 3}
    release.upgrade({**sizes, "prefill.replicas": 1, "decode.replicas": 1})
    found = {node["kind"]: node["ranks"] for node in check_quorum(release)["nodes"] if node["usable"]}
    check((found["prefill"]["pipeline_parallel_size"], found["decode"]["tensor_parallel_size"]) == (2, 3), str(found))
    release.check_golden()


def upgrade(release: Release) -> None:
    """Upgrades every pod to another image tag, then rolls back. The certificates stay."""
    before = certificates(release)
    with streaming(release):
        release.upgrade({"image.tag": "next"})
        check(image_tags(release) == {"next"} and certificates(release) == before, "wrong state after the upgrade")
        release.helm("rollback", "millrace")
        del release.settings["image.tag"]
        release.settle()
        check(image_tags(release) == {"test"} and certificates(release) == before, "wrong state after the rollback")


def restart(release: Release) -> None:
    before = release.containers()
    with streaming(release):
        release.kubectl("rollout", "restart", "deployments,statefulsets")
        release.settle()
    check(before.isdisjoint(release.containers()), "a pod was not replaced")


def kill(release: Release) -> None:
    with streaming(release):
        leader = check_quorum(release)["leader"]
        kill_busy(release, {leader: release.pods()[leader]}, "millrace_requests_running")
        kill_busy(release, release.pods("prefill"), "millrace_node_queued_tokens")
        kill_busy(release, release.pods("decode"), "millrace_node_running")
    check_quorum(release)


def scale(release: Release) -> None:
    with streaming(release):
        for replicas in (4, 2):
            release.upgrade({"prefill.replicas": replicas, "decode.replicas": replicas})
            usable = {node["name"] for node in check_quorum(release)["nodes"] if node["usable"]}
            check(len(usable) == 2 * replicas and usable == set(release.pods("prefill,decode")), f"nodes: {usable}")


def scale_coordinators(release: Release) -> None:
    before = release.containers()
    with streaming(release):
        release.upgrade({"coordinator.replicas": 5})
        check_quorum(release, 5)
        release.upgrade({"coordinator.replicas": 3})
        check_quorum(release, 5, reachable=3)
        for ordinal in (5, 4):
            release.millctl("members", "remove", f"millrace-coordinator-{ordinal}")
            release.kubectl("delete", f"pvc/data-millrace-coordinator-{ordinal}")
        check_quorum(release)
    check(release.containers() == before, "other pods restarted")


def wipe(release: Release) -> None:
    """The leader loses its volume and returns under its name as a new Raft member."""
    before = check_quorum(release)
    name = before["leader"]
    with streaming(release):
        release.kubectl("delete", f"pvc/data-{name}", f"pod/{name}")
        release.settle()
        ids = {member["name"]: member["id"] for member in check_quorum(release)["members"]}
    check(ids[name] not in [member["id"] for member in before["members"]], f"{name} reuses a Raft id: {ids}")


def rotate(release: Release) -> None:
    before, containers = certificates(release), release.containers()
    with streaming(release):
        release.upgrade({"certificates.generation": 2, "certificates.days": 730})
        # Any change to a pod makes the kubelet refresh its Secrets now instead of within a minute.
        release.kubectl("annotate", "pods", "--all", "refresh=certificates")
        # doctor reads each process's certificate from a TLS handshake.
        wait_for("the new certificates", lambda: "729 days" in json.dumps(release.millctl("doctor")), 2)
    kept = [name for name, data in certificates(release).items() if data == before[name]]
    check(kept == ["millrace-ca"], f"unchanged Secrets: {kept}")
    check(release.containers() == containers, "a pod restarted")


def outage(release: Release) -> None:
    """All coordinator pods are deleted at once."""
    key = release.millctl("tenants", "create", "acme")["key"]
    others, coordinators = release.containers("proxy,prefill,decode"), release.containers("coordinator")
    release.kubectl("delete", "pods", *release.pods("coordinator"), "--now")
    release.settle()
    check_recovered(release, key)
    check(coordinators.isdisjoint(release.containers()), "a coordinator survived")
    check(release.containers("proxy,prefill,decode") == others, "a node or proxy restarted")


def backup(release: Release) -> None:
    """Restores a snapshot after the release and all its coordinator volumes are gone."""
    key = release.millctl("tenants", "create", "saved")["key"]
    release.upgrade({"backup.volume": release.create_claim("backup")})
    release.kubectl("create", "job", "manual", "--from=cronjob/millrace-backup")
    release.kubectl("wait", "job/manual", "--for=condition=Complete", "--timeout=120s")
    release.helm("uninstall", "millrace", "--cascade=foreground", "--wait")
    release.kubectl("delete", "pvc", "-l", "app.kubernetes.io/instance=millrace")
    release.upgrade({"backup.restore": "manual.mr"})
    release.upgrade({"backup.restore": ""})
    check_recovered(release, key)


def https(release: Release) -> None:
    cert, key = release.work / "api.crt", release.work / "api.key"
    extensions = f"-addext subjectAltName=IP:{release.address()} -addext basicConstraints=CA:FALSE"
    run(*f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=api {extensions}".split(), "-out", cert, "-keyout", key)
    release.kubectl("create", "secret", "tls", "api-tls", "--cert", cert, "--key", key)
    release.upgrade({"api.tlsSecret": "api-tls"})
    with mock.patch.dict(os.environ, SSL_CERT_FILE=str(cert)), streaming(release):
        release.helm("test", "millrace")


def replace_model(release: Release) -> None:
    """Adds a model from the Hub, moves the clients to it and removes the old one."""
    with streaming(release):
        release.upgrade({"models.gpt2": {"huggingFace": "openai-community/gpt2", "dtype": "f32"}})
        release.check_golden("gpt2")
    with streaming(release, "gpt2"):
        release.upgrade({"models.smollm2": None})
    release.check_golden("gpt2")
    check(release.complete()[0] == 404, "the old model is still served")
    check(all("gpt2" in name for name in release.pods("prefill,decode")), "the old model's pods remain")


def check_serving(release: Release) -> None:
    """Three coordinators, two prefill and two decode nodes answer through the Service."""
    wait_for("the Service's endpoints", lambda: release.complete()[0] == 200)
    kinds = sorted(node["kind"] for node in check_quorum(release)["nodes"] if node["usable"])
    check(kinds == ["decode", "decode", "prefill", "prefill"], f"nodes: {kinds}")
    stat = release.millctl("cache", "stat")
    held = [node["blocks"] for node in stat["nodes"]]
    check(max(held) <= stat["blocks"] <= sum(held), f"{stat['blocks']} blocks in the KV index, but nodes hold {held}")


def check_quorum(release: Release, voters: int = 3, reachable: int | None = None) -> Any:
    def probe() -> Any:
        status = release.millctl("cluster", "status", "--fresh")
        members = status["members"]
        voting = sum(member["reachable"] and member["role"] in ("leader", "follower") for member in members)
        check(status["quorum"] and (len(members), voting) == (voters, reachable or voters), str(members))
        return status

    return wait_for(f"{voters} voters", probe)


def check_recovered(release: Release, tenant_key: str) -> None:
    check_quorum(release)
    wait_for("the Service", lambda: release.complete()[0] == 200)
    release.check_golden(key=tenant_key)
    check(release.complete("wrong-key")[0] == 401, "a wrong API key was accepted")


def served_tenants(release: Release, viewer: str, tenant_key: str) -> set[str]:
    """The tenants in /metrics as `viewer` sees it, after one more request of a tenant."""
    release.complete(tenant_key, max_tokens=1)
    status, text = release.fetch("/metrics", viewer)
    check(status == 200, text)
    return set(re.findall(r'tenant="([^"]*)"', text))


def check_disk_survives(release: Release, prompt: list[int]) -> None:
    blocks = len(prompt) // 16

    def stored() -> int:
        disks = [node["disk"] for node in release.millctl("cache", "stat")["nodes"] if node["disk"]]
        check([disk["up"] for disk in disks] == [True, True], f"not every pod has its disk: {disks}")
        return sum(disk["blocks"] for disk in disks)

    def evict_all() -> bool:
        release.millctl("cache", "evict", "--all")
        return stored() == 0 and release.millctl("cache", "stat")["blocks"] == 0

    # Draining nodes pass their hot prefixes on, so earlier prompts would outlive every rollout.
    wait_for("two empty disks and an empty KV index", evict_all)
    answer = release.complete(prompt=prompt)[1]["choices"]
    wait_for("the prompt to be stored", lambda: stored() == blocks)
    release.kubectl("rollout", "restart", "deployments,statefulsets", "-l", "millrace/model")
    release.settle()
    wait_for("the new pods' disks", lambda: stored() == blocks)
    wait_for("the KV index", lambda: release.millctl("cache", "stat")["blocks"] == blocks)
    again = release.complete(prompt=prompt)[1]
    cached = again["usage"]["prompt_tokens_details"]["cached_tokens"]
    check(cached == blocks * 16 and again["choices"] == answer, f"no hit after the rollout: {again}")
    wait_for("the hit to be the disk's", lambda: release.millctl("cache", "stat")["hits"]["disk"] == cached)
    print(f"  {cached} of {len(prompt)} prompt tokens came from a disk after the rollout")


def kill_busy(release: Release, pods: dict[str, Any], gauge: str) -> None:
    """Sends SIGKILL to the first of the pods that has a request in flight, and waits for its return."""

    def is_busy(name: str) -> bool:
        with urllib.request.urlopen(f"http://{pods[name]['status']['podIP']}:9090/metrics", timeout=10) as response:
            return bool(re.search(rf"^{gauge}({{.*}})? [1-9]", response.read().decode(), re.MULTILINE))

    name = wait_for(f"{gauge} > 0", lambda: next(filter(is_busy, pods), ""), 0.05)
    before = container(pods[name])
    send_signal(pods[name], "SIGKILL")
    wait_for(f"{name} to restart", lambda: container(release.pods()[name])["restartCount"] > before["restartCount"])
    release.settle()


def send_signal(pod: Any, name: str) -> None:
    task = container(pod)["containerID"].split("//")[1]
    Machine.named(pod["spec"]["nodeName"]).ctr("tasks", "kill", "--signal", name, task)


def certificates(release: Release) -> dict[str, Any]:
    secrets = release.get("secrets", "-l", "app.kubernetes.io/instance=millrace")["items"]
    return {secret["metadata"]["name"]: secret["data"] for secret in secrets}


def image_tags(release: Release) -> set[str]:
    return {pod["spec"]["containers"][0]["image"].rpartition(":")[2] for pod in release.pods().values()}
