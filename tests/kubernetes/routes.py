"""What the chart tells an Ingress controller or a Gateway."""

from __future__ import annotations

from typing import Any

from configuration import MINIMAL, expect, items_in, render
from release import CHART
from shell import run

ON_GKE = "--api-versions=networking.gke.io/v1/GCPBackendPolicy"
INGRESS = "ingress.enabled=true,ingress.hosts[0].host=llm.example.com"
NGINX_SCHEME = "nginx.ingress.kubernetes.io/backend-protocol"
TRAEFIK_SCHEME = "traefik.ingress.kubernetes.io/service.serversscheme"


def rendering() -> None:
    backend_schemes()
    gateway_timeouts()


def backend_schemes() -> None:
    """With api.tlsSecret, controllers learn that the Service speaks HTTPS."""

    def schemes(*settings: str) -> list[str | None]:
        items = {item["kind"]: item for item in items_in(render(INGRESS, *settings)) if is_api(item)}
        return [
            items["Service"]["spec"]["ports"][0].get("appProtocol"),
            items["Service"]["metadata"].get("annotations", {}).get(TRAEFIK_SCHEME),
            items["Ingress"]["metadata"].get("annotations", {}).get(NGINX_SCHEME),
        ]

    expect(schemes(), [None, None, None])
    expect(schemes("api.tlsSecret=tls"), ["https", "https", "HTTPS"])
    own = "service.appProtocol=HTTPS,ingress.annotations." + NGINX_SCHEME.replace(".", r"\.") + "=AUTO_HTTP"
    expect(schemes("api.tlsSecret=tls", own), ["HTTPS", "https", "AUTO_HTTP"])


def is_api(item: Any) -> bool:
    return bool(item["metadata"]["name"] == "x-millrace")


def gateway_timeouts() -> None:
    """On GKE a route has no timeouts, unless the values ask for them."""

    def timeouts(*flags: str) -> object:
        route = "--set=httpRoute.enabled=true,httpRoute.parentRefs[0].name=public"
        manifests = run("helm", "template", "x", CHART, MINIMAL, route, *flags)
        [found] = [item for item in items_in(manifests) if item["kind"] == "HTTPRoute"]
        return found["spec"]["rules"][0].get("timeouts")

    expect([timeouts(ON_GKE), timeouts()], [None, {"request": "0s"}])
    expect(timeouts(ON_GKE, "--set=httpRoute.requestTimeout=10m"), {"request": "10m"})
    expect(timeouts("--set=httpRoute.requestTimeout="), None)
