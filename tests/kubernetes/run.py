#!/usr/bin/env python3
"""Tests the images and the chart on Kubernetes.

By default this starts private clusters, which need root and the tools of install-tools: one machine for the scenarios
with a real model, and three for the others. It ignores KUBECONFIG and ~/.kube/config: only --kubeconfig selects
another cluster.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Callable, Iterator

sys.path.append(str(Path(__file__).resolve().parents[2] / "deploy"))

import agents
import autoscaling
import cluster
import configuration
import images
import ingress
import lost_machine
import memory
import mock_model
import placement
import released
import rollouts
import routes
import routine_jobs
import sandbox
import scenarios
import sizing
import wiring
from machine import KUBECONFIG
from mock_hub import Hub
from release import Release
from shell import CACHE, CHECKOUT, Failure, check

SCENARIOS = {
    "install": scenarios.install,
    "chart": configuration.chart,
    "routes": lambda _: routes.rendering(),
    "sizing": lambda _: sizing.rendering(),
    "release-size": lambda _: images.check_release_size(),
    "notes": scenarios.notes,
    "files": scenarios.files,
    "metrics": scenarios.metrics,
    "forget": scenarios.forget,
    "kill": scenarios.kill,
    "restart": scenarios.restart,
    "hung-start": scenarios.hung_start,
    "upgrade": scenarios.upgrade,
    "kv-disk": scenarios.kv_disk,
    "shared-memory": scenarios.shared_memory,
    "ranks": scenarios.ranks,
    "scale": scenarios.scale,
    "wipe": scenarios.wipe,
    "scale-coordinators": scenarios.scale_coordinators,
    "rotate": scenarios.rotate,
    "outage": scenarios.outage,
    "backup": scenarios.backup,
    "https": scenarios.https,
    "errors": configuration.errors,
    "replace-model": scenarios.replace_model,
    "wrong-weights": rollouts.wrong_weights,
    "unschedulable": rollouts.unschedulable,
    "new-weights": rollouts.from_volume,
    "new-hub-weights": rollouts.from_hub,
    "memory": memory.limits,
    "settings": scenarios.settings,
    "models": scenarios.models,
}
# Each has a namespace of its own on three machines, and installs what it needs with mock nodes or a tiny model.
ON_THREE_MACHINES = {
    "zones": placement.zones,
    "keep-replicas": autoscaling.keep_replicas,
    "autoscale": autoscaling.follow_sessions,
    "pending-decode-pool": routine_jobs.pending_decode_pool,
    "deleted-adapter": routine_jobs.deleted_adapter,
    "from-release": released.upgrade,
    "vanished-machine": lost_machine.vanish,
    "dead-machine": lost_machine.die,
}
SHORT = ("chart", "notes", "files", "metrics", "forget", "kill", "restart")
# These use the container runtime, images, volumes or ports of the private cluster.
PRIVATE_ONLY = {"release-size", "notes", "forget", "kill", "hung-start", "upgrade", "https", "errors", "memory"}
PRIVATE_ONLY |= {"shared-memory", "wrong-weights", "unschedulable", "new-weights", "new-hub-weights"}
PRIVATE_ONLY |= set(ON_THREE_MACHINES)
VALUES = Path(__file__).with_name("values.yaml")
MOCK_VALUES = Path(__file__).with_name("mock-values.yaml")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "scenarios", nargs="*", help="short, or names to run in this order after install (default: all)"
    )
    parser.add_argument("--list", action="store_true", help="only print the names of the scenarios, one a line")
    parser.add_argument("--bin", type=Path, default=CHECKOUT / "target/release", help="folder of the built binaries")
    parser.add_argument("--kubeconfig", type=Path, help="use a temporary namespace on this cluster instead")
    parser.add_argument("--values", type=Path, help="for --kubeconfig: values with the image and a reachable Service")
    parser.add_argument("--logs", type=Path, help="copy the private cluster's logs and load results here")
    parser.add_argument("--released", type=Path, help="for from-release: what tests/released/build_programs.py prints")
    parser.add_argument("--keep", action="store_true", help="leave the private cluster running until Ctrl-C")
    parser.add_argument("--render", action="store_true", help="only check what the chart renders; needs no cluster")
    parser.add_argument("--supported", action="store_true", help="only check that this machine can host the cluster")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--machines", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--host-pid", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.keep and args.kubeconfig:
        parser.error("--keep is for the private cluster")
    if bool(args.kubeconfig) != bool(args.values):
        parser.error("--kubeconfig and --values go together")
    available = [name for name in (*SCENARIOS, *ON_THREE_MACHINES) if not (args.kubeconfig and name in PRIVATE_ONLY)]
    if unknown := set(args.scenarios) - {"short", *available}:
        parser.error(f"no scenario {', '.join(sorted(unknown))} on this cluster; choose from {', '.join(available)}")
    chosen = [name for word in args.scenarios or available for name in (SHORT if word == "short" else [word])]
    if any(name in SCENARIOS for name in chosen):
        chosen.insert(0, "install")
    args.scenarios = [name for name in dict.fromkeys(chosen) if name in available]
    if "from-release" in args.scenarios and not (args.released or args.list or args.render or args.supported):
        parser.error("the scenario from-release needs --released")
    return args


def machines_for(scenario: str) -> int:
    return 3 if scenario in ON_THREE_MACHINES else 1


@contextlib.contextmanager
def timed(what: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"{what}: ok ({time.monotonic() - started:.0f} s)")


def run_scenario(release: Release, name: str, scenario: Callable[[Release], None]) -> None:
    try:
        with timed(name):
            scenario(release)
    except Failure as error:
        release.report()
        raise Failure(f"{name} FAILED: {error}") from error


def run_scenarios(release: Release, names: list[str]) -> None:
    for name in names:
        print(f"{name} ...")
        if name != "install":
            run_scenario(release, "  prepare", scenarios.prepare)
        run_scenario(release, name, SCENARIOS[name])


def on_named_cluster(args: argparse.Namespace, work: Path) -> None:
    check(args.kubeconfig.is_file(), f"--kubeconfig {args.kubeconfig}: no such file")
    release = Release(args.kubeconfig, args.bin.resolve(), work, [VALUES, args.values])
    release.create_namespace()
    try:
        run_scenarios(release, args.scenarios)
    finally:
        release.kubectl("delete", "namespace", release.namespace)


def on_private_cluster(args: argparse.Namespace, work: Path) -> None:
    path = os.environ["PATH"]
    cni = os.environ.get("CNI_PATH", "/usr/lib/cni")
    # Variables such as HELM_KUBEAPISERVER or CONTAINERD_ADDRESS must not redirect the tools.
    os.environ.clear()
    os.environ.update(PATH=path, CNI_PATH=cni, HOME=str(work), TMPDIR=str(work))
    os.umask(0o022)
    sandbox.prepare(work)
    with timed("cluster and images"), ThreadPoolExecutor() as pool:
        cluster.start_machines(args.machines)
        building = pool.submit(images.build_all, args.bin)
        cluster.start()
        building.result()
        if "from-release" in args.scenarios and args.machines == machines_for("from-release"):
            images.build_released(args.released)
            shutil.copytree(args.released / "chart", released.CHART)

    hub = Hub(sandbox.ADDRESS, "hub-token")
    values = {
        "image": {"repository": images.REPOSITORY, "tag": "test", "pullPolicy": "Never"},
        "huggingFace": {"endpoint": hub.url, "tokenSecret": "hub"},
    }
    (work / "values.json").write_text(json.dumps(values))
    names = [name for name in args.scenarios if machines_for(name) == args.machines]
    try:
        (with_real_model if args.machines == 1 else with_mock_nodes)(args, hub, names)
    except Failure as error:
        if args.keep:
            print(error)
        raise
    finally:
        if args.keep:
            keep(args.host_pid)


def new_release(args: argparse.Namespace, hub: Hub, values: Path) -> Release:
    release = Release(KUBECONFIG, args.bin.resolve(), args.inside / "log", [values, args.inside / "values.json"])
    release.create_namespace()
    release.kubectl("create", "secret", "generic", "hub", f"--from-literal=token={hub.token}")
    cluster.kubectl("config", "set-context", "--current", f"--namespace={release.namespace}")
    return release


def with_real_model(args: argparse.Namespace, hub: Hub, names: list[str]) -> None:
    if "replace-model" in names:
        files = (CACHE / "models/gpt2").iterdir()
        hub.repositories["openai-community/gpt2"] = {file.name: file.read_bytes() for file in files}
    if "models" in names:
        hub.repositories.update(routine_jobs.repositories())
    model = rollouts.BASE
    folder = args.inside / "models"
    shutil.copytree(CACHE / "models" / model, folder / model)
    shutil.copytree(memory.FIXTURES / memory.MODEL, folder / memory.MODEL)
    rollouts.write_tuned(folder)
    if "new-hub-weights" in names:
        for name in (rollouts.BASE, rollouts.TUNED):
            hub.repositories[f"test/{name}"] = {file.name: file.read_bytes() for file in (folder / name).iterdir()}
    cluster.create(cluster.volume("models", folder))

    release = new_release(args, hub, VALUES)
    volume = release.create_claim("models", storageClassName="models")
    values = args.inside / "model.json"
    values.write_text(json.dumps({"models": {"smollm2": {"huggingFace": "", "volume": volume, "path": model}}}))
    release.value_files.append(values)
    run_scenarios(release, names)


def with_mock_nodes(args: argparse.Namespace, hub: Hub, names: list[str]) -> None:
    hub.repositories[mock_model.REPOSITORY] = mock_model.files()
    hub.repositories.update(routine_jobs.repositories())
    ingress.prepare()
    for name in names:
        print(f"{name} ...")
        release = new_release(args, hub, MOCK_VALUES)
        run_scenario(release, name, ON_THREE_MACHINES[name])
        if name != names[-1]:
            # Its pods end soon, but Kubernetes looks again only after half the proxy's grace period.
            release.kubectl("delete", "namespace", release.namespace, "--wait=false")


def keep(host_pid: str) -> None:
    shell = f"env KUBECONFIG={KUBECONFIG} PATH={CACHE}/helm/bin:{CACHE}/kubernetes/bin:$PATH bash"
    print("The cluster runs until Ctrl-C. For a shell with kubectl and helm:")
    print(f"  {sandbox.enter_command(host_pid)} {shell}")
    with contextlib.suppress(KeyboardInterrupt):
        threading.Event().wait()


def launch_private_cluster(args: argparse.Namespace, machines: int) -> int:
    with tempfile.TemporaryDirectory(prefix="millrace-kubernetes-") as work:
        status = sandbox.launch([sys.executable, "-Bu", *sys.argv, "--inside", work, f"--machines={machines}"])
        if args.logs:
            shutil.copytree(f"{work}/log", args.logs, ignore=shutil.ignore_patterns("containers"), dirs_exist_ok=True)
        return status


def main() -> int:
    args = parse_arguments()
    if args.list:
        print("\n".join(args.scenarios))
        return 0
    if args.inside:
        on_private_cluster(args, args.inside)
        return 0
    private = not (args.kubeconfig or args.render)
    if private and (obstacle := sandbox.obstacle()):
        raise Failure(f"{obstacle}; --kubeconfig runs on an existing cluster")
    if args.supported:
        return 0
    os.environ["PATH"] = f"{CACHE / 'helm/bin'}:{CACHE / 'kubernetes/bin'}:{os.environ['PATH']}:/usr/sbin:/sbin"
    tools = ["helm", "kubectl", *([*cluster.TOOLS, str(agents.PYTHON)] if private else [])]
    missing = [tool for tool in tools if not shutil.which(tool)]
    check(not missing, f"missing {', '.join(missing)}: run tests/kubernetes/install-tools")
    if args.render:
        configuration.rendering()
        sizing.rendering()
        routes.rendering()
        wiring.rendering()
        print("test result: ok")
        return 0
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if args.kubeconfig:
        with tempfile.TemporaryDirectory(prefix="millrace-kubernetes-") as work:
            on_named_cluster(args, Path(work))
    else:
        for machines in sorted(set(map(machines_for, args.scenarios))):
            if status := launch_private_cluster(args, machines):
                return status
    print(f"test result: ok. {len(args.scenarios)} scenarios passed")
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"test-kubernetes: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
