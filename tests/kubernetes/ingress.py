"""Traefik in front of a release, set up as in the manual's example."""

from __future__ import annotations

import contextlib
import re
import ssl
import urllib.request
from pathlib import Path
from typing import Iterator

import cluster
from machine import KUBECONFIG, STATE
from release import Release
from shell import CHECKOUT, run, spawn, wait_for

HOST = "llm.example.com"
URL = f"https://{HOST}"
CERTIFICATE = STATE / "ingress.crt"
KEY = STATE / "ingress.key"
# Traefik waits until it can list all of these.
KINDS = (
    "IngressRoute IngressRouteTCP IngressRouteUDP Middleware MiddlewareTCP ServersTransport ServersTransportTCP "
    "TLSOption TLSStore TraefikService"
)


def prepare() -> None:
    """What Traefik's own chart would install, and a name and a certificate for the API."""
    cluster.define("traefik.io/v1alpha1", *KINDS.split())
    controller = {"controller": "traefik.io/ingress-controller"}
    cluster.create(cluster.item("networking.k8s.io/v1", "IngressClass", "traefik", controller))
    with open("/etc/hosts", "a") as hosts:
        hosts.write(f"127.0.0.1 {HOST}\n")
    request = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={HOST} -addext subjectAltName=DNS:{HOST}"
    run(*request.split(), "-out", CERTIFICATE, "-keyout", KEY)


def example(namespace: str) -> list[str]:
    """The manual's values, and its objects for Traefik."""
    section = (CHECKOUT / "docs/kubernetes.md").read_text().split("### Example: Traefik")[1].split("\n#")[0]
    return re.findall(r"```yaml\n(.*?)```", section.replace("NAMESPACE", namespace), re.DOTALL)


@contextlib.contextmanager
def exposing(release: Release) -> Iterator[None]:
    """Runs Traefik, and adds the example to the values of a release that is not installed yet."""
    values, objects = example(release.namespace)
    release.kubectl("create", "secret", "tls", "llm-tls", "--cert", CERTIFICATE, "--key", KEY)
    release.kubectl("create", "secret", "generic", "millrace-key", f"--from-literal=api-key={release.key}")
    release.kubectl("create", "-f-", stdin=objects)
    file = Path(release.work, f"{release.namespace}-ingress.yaml")
    file.write_text(values)
    release.value_files.append(file)
    # The certificate stands for one from a public CA.
    command = f"""env KUBECONFIG={KUBECONFIG} SSL_CERT_FILE={CERTIFICATE} traefik
        --global.checkNewVersion=false --global.sendAnonymousUsage=false --accessLog --log.level=INFO
        --entryPoints.websecure.address=127.0.0.1:443 --entryPoints.websecure.http.tls
        --providers.kubernetesIngress --providers.kubernetesCRD"""
    traefik = spawn(command.split(), STATE, "traefik")
    try:
        yield
    finally:
        traefik.kill()
        traefik.wait()


def wait_until_serving(release: Release) -> None:
    def models() -> bytes:
        request = urllib.request.Request(f"{URL}/v1/models", headers={"Authorization": f"Bearer {release.key}"})
        context = ssl.create_default_context(cafile=CERTIFICATE)
        with urllib.request.urlopen(request, timeout=30, context=context) as response:
            return bytes(response.read())

    wait_for("the ingress", models)
