"""Renders the manual's 70B example, and the values that let the chart deploy what `millload size` simulated."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path
from typing import Any

from configuration import ROLES, check_refused, expect, flags, main_container, specs_in, specs_of
from release import CHART
from shell import CHECKOUT, check, run

TEMPLATE = '{% for m in messages %}\n  "{{ m.content }}", <é>\\n\n{% endfor %}'
SCALE_TO_ZERO = (
    "coordinator.scaleFromZeroTimeoutSeconds=600,decode.autoscaling.enabled=true,decode.autoscaling.minReplicas=0"
)
WRONG_VALUES = {
    r"settings.slo\.ttft=5": "slo.ttft",
    "modelDefaults.blockTokens=17": "blockTokens",
    "models.a.maxModelLen=8kb": "maxModelLen",
    "decode.autoscaling.enabled=true,decode.autoscaling.minReplicas=0": "needs coordinator.scaleFromZeroTimeoutSeconds",
    f"{SCALE_TO_ZERO},decode.autoscaling.signal=perPod": "minReplicas of 0 needs signal: recommended",
    "models.a.chatTemplate=chat.jinja": "models.a.chatTemplate needs Jinja text",
    "decode.autoscaling.behavior.scaleUp.tolerence=0": "tolerence",
}


def rendering() -> None:
    for setting, pattern in WRONG_VALUES.items():
        check_refused(setting, pattern)
    for group in (example, model_options, chat_templates, settings, cpu_memory, tolerance, scale_to_zero):
        group()
    grace_periods()


def example() -> None:
    """A test of millload checks that the example's commands write its first file."""
    section = (CHECKOUT / "docs/kubernetes.md").read_text().split("## Example: Llama 70B")[1].split("\n## ")[0]
    with tempfile.TemporaryDirectory() as folder:
        files = [CHECKOUT / "docs/examples/llama-70b-values.yaml", Path(folder, "llama.yaml")]
        [own] = re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)
        files[1].write_text(own)
        specs = specs_in(run("helm", "template", "x", CHART, *(f"--values={path}" for path in files)))
    pools = [specs[f"Deployment/llama-{role}"] for role in ROLES]
    gpus = sum(pool["replicas"] * main_container(pool)["resources"]["limits"]["nvidia.com/gpu"] for pool in pools)
    check(f"for {gpus} GPUs" in section, f"the example has {gpus} GPUs")
    wanted = {"--block-tokens=64", "--kv-dtype=bf16", "--step-tokens=8192", "--max-num-seqs=1024"}
    for pool in pools:
        node, pod = main_container(pool), pool["template"]["spec"]
        check(wanted <= set(node["args"]) and flags(node, "--data-connections"), node["args"])
        expect(pool["strategy"]["rollingUpdate"], {"maxSurge": 0, "maxUnavailable": 1})
        expect(pod["tolerations"][0], {"key": "nvidia.com/gpu", "operator": "Exists"})
        host_mib = int(flags(node, "--kv-host-size")[0].removeprefix("--kv-host-size=").removesuffix("MiB"))
        limit_mib = int(node["resources"]["limits"]["memory"].removesuffix("Gi")) * 1024
        check(host_mib < limit_mib < host_mib + 32 * 1024, node)
        [token] = [each for each in node["env"] if each["name"] == "HF_TOKEN"]
        expect(token["valueFrom"]["secretKeyRef"]["name"], "hf-token")
    expect(specs["StatefulSet/coordinator"]["replicas"], 3)
    check("block-tokens=64" in served(specs)[0], str(served(specs)))
    expect(list(jobs(specs).values()), [["config", "set", "slo.tpot_ms=50", "slo.ttft_ms=2000"]])


def model_options() -> None:
    specs = specs_of(
        "modelDefaults.blockTokens=64,modelDefaults.maxModelLen=1048576,models.a.dtype=float32,models.a.kvDtype=auto",
        "models.b.volume.nfs.path=/,models.b.blockTokens=32,models.b.maxModelLen=8K,models.b.chatTemplate=t/b.jinja",
        "models.b.dtype=bfloat16,models.b.kvDtype=fp8_e4m3,models.b.prefill.gpu=true,models.b.decode.gpu=true",
    )
    a = "dtype=f32,kv-dtype=f32,block-tokens=64,max-model-len=1048576"
    b = "dtype=bf16,kv-dtype=fp8,block-tokens=32,max-model-len=8K"
    expect(served(specs), [f"--serve=a=/models/a,{a}", f"--serve=b=/models/b,{b},chat-template=/models/b/t/b.jinja"])
    for name, options in {"a-prefill": a, "a-decode": a, "b-prefill": b, "b-decode": b}.items():
        args = main_container(specs[f"Deployment/{name}"])["args"]
        check({f"--{option}" for option in options.split(",")} <= set(args), args)


def chat_templates() -> None:
    def with_template(text: str) -> dict[str, Any]:
        values = ["--set=image.repository=r,models.a.huggingFace=org/a", "--set-file=models.a.chatTemplate=/dev/stdin"]
        return specs_in(run("helm", "template", "x", CHART, *values, stdin=text))

    specs, changed = with_template(TEMPLATE), with_template(f"{TEMPLATE}.")
    expect(specs["ConfigMap/chat-templates"], {"a.jinja": TEMPLATE})
    check(served(specs)[0].endswith(",chat-template=/chat-templates/a.jinja"), str(served(specs)))
    pod = specs["StatefulSet/coordinator"]["template"]
    check({"name": "chat-templates", "configMap": {"name": "x-millrace-chat-templates"}} in pod["spec"]["volumes"], pod)
    check("/chat-templates" in [mount["mountPath"] for mount in pod["spec"]["containers"][0]["volumeMounts"]], pod)
    check(pod != changed["StatefulSet/coordinator"]["template"], "a new template restarts no coordinator")
    expect(changed["Deployment/a-decode"], specs["Deployment/a-decode"])


def settings() -> None:
    given = r"settings.request\.tokens_max=1000000,settings.auth\.required=false,settings.slo\.ttft_ms="
    first, second = jobs(specs_of(given)), jobs(specs_of(given, "image.tag=next"))
    wanted = ["config", "set", "auth.required=false", "request.tokens_max=1000000", "slo.ttft_ms="]
    expect([*first.values(), *second.values()], [wanted, wanted])
    check(first.keys() != second.keys(), "an upgrade would change a Job's pod")
    expect(jobs(specs_of()), {})


def cpu_memory() -> None:
    for setting, memory in {
        "models.a.downloadSize=2GB": "2Gi",
        "models.a.downloadSize=141GB": "140Gi",
        "models.a.downloadSize=17GB,models.a.dtype=f32,decode.kvCacheSize=4GiB,prefill.kvCacheSize=4GiB": "41Gi",
        "models.a.downloadSize=17GB,decode.resources.limits.memory=24Gi": "24Gi",
    }.items():
        expect(main_container(specs_of(setting)["Deployment/a-decode"])["resources"]["limits"]["memory"], memory)


def tolerance() -> None:
    own = "models.a.decode.autoscaling.behavior.scaleUp.tolerance=0"
    specs = specs_of("prefill.autoscaling.enabled=true,decode.autoscaling.enabled=true", own)
    default = {"scaleDown": {"policies": [{"type": "Pods", "value": 1, "periodSeconds": 120}]}}
    behaviors = [specs[f"HorizontalPodAutoscaler/a-{role}"]["behavior"] for role in ROLES]
    expect(behaviors, [default, {**default, "scaleUp": {"tolerance": 0}}])


def scale_to_zero() -> None:
    specs = specs_of(SCALE_TO_ZERO, "decode.shutdownTimeoutSeconds=110")
    expect(specs["HorizontalPodAutoscaler/a-decode"]["minReplicas"], 0)
    expect(flags(main_container(specs["StatefulSet/coordinator"]), "--scale-from"), ["--scale-from-zero-timeout=600"])
    expect(flags(main_container(specs["Deployment/a-decode"]), "--shutdown"), ["--shutdown-timeout=110"])
    grace = [specs[f"Deployment/a-{role}"]["template"]["spec"]["terminationGracePeriodSeconds"] for role in ROLES]
    expect(grace, [30, 120])


def grace_periods() -> None:
    """A pod outlives its node's shutdown timeout, wherever that is set."""
    variable = "decode.extraEnv[0].name=MILLRACE_SHUTDOWN_TIMEOUT,decode.extraEnv[0].value=090"
    for setting, seconds in (
        ("decode.extraArgs[0]=--shutdown-timeout=300", 310),
        ("decode.extraArgs[0]=--shutdown_timeout,decode.extraArgs[1]=045", 55),
        ("decode.extraArgs[0]=--step-timeout=300", 30),
        (variable, 100),
    ):
        pod = specs_of(setting)["Deployment/a-decode"]["template"]["spec"]
        expect(pod["terminationGracePeriodSeconds"], seconds)


def served(specs: dict[str, Any]) -> list[str]:
    return flags(main_container(specs["StatefulSet/coordinator"]), "--serve")


def jobs(specs: dict[str, Any]) -> dict[str, list[str]]:
    """The arguments of each Job."""
    return {name: main_container(spec)["args"] for name, spec in specs.items() if name.startswith("Job/")}
