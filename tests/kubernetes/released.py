"""The upgrade from the released chart and programs, by the commands that the chart prints."""

from __future__ import annotations

import shlex

import release as today
from images import WORK
from release import Release
from routine_jobs import TINY, answer, mount_trainer
from shell import Failure, check, run

# run.py copies the released chart here.
CHART = WORK / "released-chart"
UPGRADE = ("upgrade", "millrace", today.CHART, "--reuse-values", "--set=image.tag=test")


def upgrade(release: Release) -> None:
    """A tenant, its usage, and an adapter whose only copies are in the nodes' emptyDirs all survive."""
    release.settings.update({**TINY, **mount_trainer(release)})
    release.helm("install", "millrace", CHART, *release.values({"image.tag": "released"}))
    release.settle()
    release.key = release.millctl("tenants", "create", "acme")["key"]
    release.millctl("lora", "add", "policy", "/trainer")
    expected = answer(release, "policy")
    release.kubectl("delete", "configmap", "trainer")

    containers = release.containers()
    commands = refused_upgrade(release)
    check(release.containers() == containers, "the refused upgrade restarted a container")

    script = "\n".join([f"cd {shlex.quote(str(release.work))}", *commands])
    run("env", f"KUBECONFIG={release.kubeconfig}", "bash", "-ec", script)
    before = set(release.pods("prefill,decode"))
    release.helm(*UPGRADE)
    release.settle()

    check(not before & set(release.pods("prefill,decode")), "an old pod is left")
    usage = release.millctl("usage", "--by", "tenant")["rows"]
    check([(row["tenant"], row["requests"]) for row in usage] == [("acme", 1)], f"usage after the upgrade: {usage}")
    check(answer(release, "policy") == expected, "the adapter has another answer")


def refused_upgrade(release: Release) -> list[str]:
    """Returns the commands that the chart asks for."""
    try:
        release.helm(*UPGRADE)
    except Failure as error:
        commands = [line.strip() for line in str(error).splitlines() if line.strip().startswith("kubectl ")]
        check("Nothing was changed" in str(error) and commands, f"the refusal names no step: {error}")
        return commands
    raise Failure("the upgrade from another protocol was not refused")
