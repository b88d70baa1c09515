"""Compares the chart's default commands, ports, probes and mounts with `wiring.txt`.

Only a running cluster shows whether they fit together, so run `make test-kubernetes` when that file changes.
"""

from __future__ import annotations

import difflib
import json
from pathlib import Path
from typing import Iterator

from configuration import specs_of
from shell import check

EXPECTED = Path(__file__).with_suffix(".txt")
SPEC_FIELDS = ("selector", "ports", "serviceName", "podManagementPolicy", "clusterIP", "publishNotReadyAddresses")
CONTAINER_FIELDS = ("command", "args", "env", "ports", "readinessProbe", "livenessProbe", "volumeMounts")


def describe(label: str, part: dict[str, object], fields: tuple[str, ...]) -> Iterator[str]:
    return (f"{label} {field} {json.dumps(part[field])}" for field in fields if field in part)


def lines() -> Iterator[str]:
    for name, spec in sorted(specs_of().items()):
        if not spec:
            continue
        yield from describe(name, spec, SPEC_FIELDS)
        for container in spec.get("template", {}).get("spec", {}).get("containers", []):
            yield from describe(f"{name}/{container['name']}", container, CONTAINER_FIELDS)


def rendering() -> None:
    changes = list(difflib.unified_diff(EXPECTED.read_text().splitlines(), list(lines()), lineterm="", n=0))
    check(not changes, "\n".join([f"the chart differs from {EXPECTED.name}:", *changes]))
