"""A Helm release of the chart in a namespace of its own, as an operator and a client see it."""

from __future__ import annotations

import json
import secrets
import urllib.error
import urllib.request
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from shell import CHECKOUT, Failure, check, run, wait_for

CHART = CHECKOUT / "deploy/helm/millrace"
MILLCTL = ("exec", "-i", "statefulset/millrace-coordinator", "-c", "coordinator", "--", "millctl")
GOLDEN = {"smollm2": "smollm2-135m-instruct.jsonl", "gpt2": "gpt2.jsonl"}


@dataclass
class Release:
    kubeconfig: Path
    binaries: Path
    work: Path
    value_files: list[Path]
    namespace: str = field(default_factory=lambda: f"millrace-test-{secrets.token_hex(3)}")
    key: str = field(default_factory=lambda: secrets.token_hex(24))
    admin_key: str = field(default_factory=lambda: secrets.token_hex(24))
    settings: dict[str, object] = field(default_factory=dict)
    url: str = ""

    def kubectl(self, *words: object, stdin: str = "") -> str:
        return run("kubectl", "--kubeconfig", self.kubeconfig, "-n", self.namespace, *words, stdin=stdin)

    def helm(self, *words: object) -> str:
        return run("helm", "--kubeconfig", self.kubeconfig, "-n", self.namespace, *words)

    def millctl(self, *words: str) -> Any:
        return json.loads(self.kubectl(*MILLCTL, *words, "-o", "json"))

    def get(self, *words: str) -> Any:
        return json.loads(self.kubectl("get", *words, "-o", "json"))

    def pods(self, components: str = "coordinator,proxy,prefill,decode", name: str = "millrace") -> dict[str, Any]:
        selector = f"app.kubernetes.io/instance={name},app.kubernetes.io/component in ({components})"
        return {pod["metadata"]["name"]: pod for pod in self.get("pods", "-l", selector)["items"]}

    def containers(self, *components: str) -> set[str]:
        """Ids of the running containers. Any restart changes them."""
        return {container(pod)["containerID"] for pod in self.pods(*components).values()}

    def create_namespace(self) -> None:
        self.kubectl("create", "namespace", self.namespace)
        self.kubectl("label", "namespace", self.namespace, "pod-security.kubernetes.io/enforce=restricted")
        keys = (f"--from-literal=api-key={self.key}", f"--from-literal=admin-key={self.admin_key}")
        self.kubectl("create", "secret", "generic", "api-key", *keys)

    def create_claim(self, name: str, **fields: str) -> dict[str, object]:
        """Returns the volume source of the new claim."""
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, **fields}
        claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}
        self.kubectl("create", "-f-", stdin=json.dumps(claim))
        return {"persistentVolumeClaim": {"claimName": name}}

    def values(self, settings: dict[str, object]) -> list[str]:
        files = [f"--values={file}" for file in self.value_files]
        return files + [f"--set-json={key}={json.dumps(value)}" for key, value in {**self.settings, **settings}.items()]

    def upgrade(self, settings: dict[str, object]) -> None:
        """Installs or upgrades. The settings stay for later upgrades."""
        self.settings.update(settings)
        self.helm("upgrade", "--install", "millrace", CHART, *self.values({}))
        self.settle()

    def reset(self) -> None:
        """Upgrades back to the values of the first install."""
        if self.settings:
            # The chart refuses to drop HTTPS unless it is told to.
            consent: dict[str, object] = {"api.allowUnprotected": True} if "api.tlsSecret" in self.settings else {}
            self.settings.clear()
            self.upgrade(consent)
            self.settings.clear()

    def settle(self) -> None:
        """Waits until every workload has rolled out and the old pods are gone."""
        wait_for("the rollout", self.is_settled)
        scheme = "https" if self.settings.get("api.tlsSecret") else "http"
        self.url = f"{scheme}://{wait_for('the address of the Service', self.address)}:8080"

    def is_settled(self) -> bool:
        wanted = 0
        for item in self.get("deployments,statefulsets", "-l", "app.kubernetes.io/instance=millrace")["items"]:
            metadata, status, replicas = item["metadata"], item["status"], item["spec"]["replicas"]
            counts = {status.get(count, 0) for count in ("replicas", "updatedReplicas", "availableReplicas")}
            observed = status.get("observedGeneration") == metadata["generation"]
            check(observed and counts == {replicas}, f"{metadata['name']}: {status}")
            wanted += replicas
        pods = self.pods().values()
        ready = (container(pod).get("ready") and "deletionTimestamp" not in pod["metadata"] for pod in pods)
        return len(pods) == wanted and all(ready)

    def address(self) -> str:
        service = self.get("service/millrace")
        if service["spec"]["type"] != "LoadBalancer":
            return service["spec"]["clusterIP"]
        ingress = service["status"]["loadBalancer"].get("ingress", [{}])[0]
        return ingress.get("ip", ingress.get("hostname", ""))

    def complete(self, key: str | None = None, **body: object) -> tuple[int, Any]:
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {key or self.key}"}
        body = {"model": "smollm2", "prompt": "Hello", "max_tokens": 2, "temperature": 0, **body}
        request = urllib.request.Request(f"{self.url}/v1/completions", json.dumps(body).encode(), headers)
        try:
            with urllib.request.urlopen(request, timeout=120) as response:
                return response.status, json.load(response)
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def fetch(self, path: str, key: str | None) -> tuple[int, str]:
        request = urllib.request.Request(self.url + path, headers={"Authorization": f"Bearer {key}"} if key else {})
        try:
            with urllib.request.urlopen(request, timeout=30) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()

    def check_golden(self, model: str = "smollm2", key: str | None = None, rows: int = 1) -> None:
        """The Service gives the tokens of Hugging Face transformers, and KV moves from a prefill to a decode pod."""
        lines = (CHECKOUT / "crates/model/tests/data" / GOLDEN[model]).read_text().splitlines()
        for row in range(rows):
            golden = json.loads(lines[row])
            prompt, expected = golden["prompt_ids"], golden["output_ids"]
            flags = dict.fromkeys(("ignore_eos", "return_token_ids", "millrace_timings"), True)
            status, response = self.complete(key, model=model, prompt=prompt, max_tokens=len(expected), **flags)
            check(status == 200 and response["choices"][0]["token_ids"] == expected, f"not golden: {response}")
            check((response["millrace"].get("handover") or {}).get("bytes"), f"no KV transfer: {response['millrace']}")

    def report(self) -> None:
        """Prints what helps to explain a failure."""
        print(self.kubectl("get", "pods", "-o", "wide"))
        print(self.kubectl("events", "--types=Warning")[-3000:])
        for pod in self.pods():
            try:
                print(f"--- {pod}\n{self.kubectl('logs', pod, '--all-containers', '--tail=15')}")
            except Failure as error:
                print(error)


def container(pod: Any) -> Any:
    """The status of the pod's main container."""
    return pod["status"].get("containerStatuses", [{}])[0]
