"""Kubernetes' HorizontalPodAutoscaler with the chart's pools."""

from __future__ import annotations

import contextlib
import json
import ssl
import threading
import time
import urllib.parse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Iterator

import cluster
import ingress
import sandbox
from agents import Agents, samples, scrape, working
from configuration import expect
from release import CHART, Release
from shell import check, run

API = "external.metrics.k8s.io/v1beta1"
METRIC = "millrace_pool_recommended_nodes"
POOL = "millrace-mock-decode"
LOSS_MAX = 0.01


def follow_sessions(release: Release) -> None:
    """Enabling it keeps the pods. The pool grows for six agents, and shrinks when four end. No history is lost."""
    # Two nodes hold the six histories, but above the share at which a third is recommended.
    release.settings.update({"prefill.replicas": 0, "decode.replicas": 2, "decode.kvCacheSize": "16MB"})
    # The default waits five minutes.
    behavior = {"scaleDown": {"stabilizationWindowSeconds": 20}}
    with ingress.exposing(release), metrics_adapter(release):
        release.upgrade({})
        ingress.wait_until_serving(release)
        before = release.containers()
        release.upgrade({"decode.autoscaling": {"enabled": True, "maxReplicas": 3, "behavior": behavior}})
        check(release.containers() == before, "enabling autoscaling replaced a pod")
        with working(release) as agents:
            agents.wait_for("a third node", lambda: size(release) == 3 and release.is_settled())
            grown = release.containers()
            # Keeps the third node until the test has chosen the one to remove.
            release.upgrade({"decode.autoscaling.minReplicas": 3})
            check(before < grown and release.containers() == grown, "an upgrade replaced a pod")
            for agent in agents.members[2:]:
                agent.stop()
            leaving = mark_busiest_for_removal(agents)
            release.upgrade({"decode.autoscaling.minReplicas": 2})
            agents.wait_for("two nodes", lambda: size(release) == 2 and release.is_settled())
            check(leaving not in release.pods(), f"{leaving} was not the one to leave")
            agents.wait_for_turns(2)
            agents.stop()
            lost = agents.recomputed_tokens()
            print(f"  2, 3 and 2 nodes; {lost} of the histories' {agents.history_tokens()} tokens were computed again")
            check(lost < LOSS_MAX * agents.history_tokens(), "a history was lost")
            check(all(turn["requests"] == 1 for turn in agents.turns()), "a request failed")


def mark_busiest_for_removal(agents: Agents) -> str:
    """Kubernetes would remove the newest pod, which may have no history of a running agent."""
    agents.observe()
    before = agents.by_node("millrace_node_step_tokens_sum")
    agents.wait_for_turns(1)
    after = agents.by_node("millrace_node_step_tokens_sum")
    busiest = max(after, key=lambda name: after[name] - before[name])
    agents.release.kubectl("annotate", "pod", busiest, "controller.kubernetes.io/pod-deletion-cost=-1")
    return busiest


def size(release: Release, kind: str = "deployment") -> int:
    return int(release.get(kind, POOL)["spec"]["replicas"])


def keep_replicas(release: Release) -> None:
    """No upgrade resets an autoscaled pool, in either of Helm's ways to apply. The pods are never scheduled."""
    nowhere = {f"{part}.nodeSelector": {"pool": "none"} for part in ("coordinator", "proxy", "prefill", "decode")}
    release.settings.update({**nowhere, "decode.replicas": 5})
    claim: dict[str, object] = {"decode.kvDisk": {"size": "64MiB", "claim": {"size": "1Gi", "className": "none"}}}
    cases: list[tuple[str, dict[str, object]]] = [
        ("true", {}),
        ("false", {}),
        ("true", claim),
        ("false", {"decode.autoscaling.external": True}),
    ]
    for server_side, settings in cases:
        kind = "statefulset" if settings is claim else "deployment"
        fixed = release.values({**settings, "decode.autoscaling.external": False})
        autoscaled = release.values({**settings, "decode.autoscaling.enabled": True})
        release.helm("install", "millrace", CHART, f"--server-side={server_side}", *fixed)
        for _ in range(2):
            release.helm("upgrade", "millrace", CHART, *autoscaled)
            expect(size(release, kind), 5)
        release.kubectl("scale", kind, POOL, "--replicas=7")
        for _ in range(2):
            release.helm("upgrade", "millrace", CHART, *autoscaled)
            expect(size(release, kind), 7)
        release.helm("uninstall", "millrace", "--cascade=foreground", "--wait")
    for server_side in ("true", "false"):
        check_rollback(release, server_side)
        check_return(release, server_side)


def check_rollback(release: Release, server_side: str) -> None:
    """A pool that was autoscaled from the start never gets `replicas`, which a rollback would restore."""
    values = release.values({"decode.autoscaling.enabled": True, "decode.autoscaling.minReplicas": 1})
    release.helm("install", "millrace", CHART, f"--server-side={server_side}", *values)
    for _ in range(2):
        release.helm("upgrade", "millrace", CHART, *values)
    release.kubectl("scale", "deployment", POOL, "--replicas=7")
    release.helm("rollback", "millrace")
    expect(size(release), 7)
    release.helm("uninstall", "millrace", "--cascade=foreground", "--wait")


def check_return(release: Release, server_side: str) -> None:
    """A revision that enables autoscaling stores a count. Its notes say how to return to it and keep the pods."""
    release.helm("install", "millrace", CHART, f"--server-side={server_side}", *release.values({}))
    notes = release.helm("upgrade", "millrace", CHART, *release.values({"decode.autoscaling.enabled": True}))
    template = release.get("deployment", POOL)["spec"]["template"]
    release.kubectl("scale", "deployment", POOL, "--replicas=7")
    release.helm("upgrade", "millrace", CHART, "--reuse-values", "--set=image.tag=bad")

    commands = [line.replace("CHART", str(CHART)) for line in notes.splitlines() if "revision.yaml" in line]
    expect(len(commands), 2)
    run("env", "-C", release.work, f"KUBECONFIG={release.kubeconfig}", "sh", "-ec", "\n".join(commands))
    expect(size(release), 7)
    expect(release.get("deployment", POOL)["spec"]["template"], template)
    release.helm("uninstall", "millrace", "--cascade=foreground", "--wait")


class Adapter(ThreadingHTTPServer):
    """Stands in for Prometheus and prometheus-adapter, with the manual's rule: the maximum over the coordinators."""

    def __init__(self, release: Release) -> None:
        super().__init__((sandbox.ADDRESS, 0), AdapterHandler)
        self.release = release
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(ingress.CERTIFICATE, ingress.KEY)
        self.socket = context.wrap_socket(self.socket, server_side=True)

    def values(self, pool: str) -> list[object]:
        found = []
        for pod in self.release.pods("coordinator").values():
            with contextlib.suppress(OSError):
                found += samples(scrape(pod), METRIC, f'pool="{pool}"')
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        return [{"metricName": METRIC, "timestamp": now, "value": f"{max(found):g}"}] if found else []


class AdapterHandler(BaseHTTPRequestHandler):
    server: Adapter

    def do_GET(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        if url.path == f"/apis/{API}":
            resource = {"name": METRIC, "namespaced": True, "kind": "ExternalMetricValueList", "verbs": ["get"]}
            self.reply({"apiVersion": "v1", "kind": "APIResourceList", "groupVersion": API, "resources": [resource]})
        elif url.path.endswith(f"/{METRIC}"):
            [selector] = urllib.parse.parse_qs(url.query)["labelSelector"]
            items = self.server.values(selector.partition("pool=")[2])
            self.reply({"apiVersion": API, "kind": "ExternalMetricValueList", "items": items})
        else:
            self.send_error(404)

    def reply(self, body: object) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def metrics_adapter(release: Release) -> Iterator[None]:
    group, version = API.split("/")
    with Adapter(release) as adapter:
        threading.Thread(target=adapter.serve_forever, daemon=True).start()
        release.kubectl("create", "service", "externalname", "adapter", f"--external-name={sandbox.HOSTNAME}")
        service = {"namespace": release.namespace, "name": "adapter", "port": adapter.server_port}
        spec = {"group": group, "version": version, "service": service, "insecureSkipTLSVerify": True}
        spec.update(groupPriorityMinimum=100, versionPriority=100)
        name = f"{version}.{group}"
        cluster.create(cluster.item("apiregistration.k8s.io/v1", "APIService", name, spec))
        try:
            cluster.kubectl("wait", "--for=condition=Available", "apiservice", name)
            yield
        finally:
            cluster.kubectl("delete", "apiservice", name)
            adapter.shutdown()
