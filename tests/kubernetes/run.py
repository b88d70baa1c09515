#!/usr/bin/env python3
"""Tests the images and the chart on Kubernetes.

By default this starts a private single-node cluster, which needs root and the tools of install-tools. It ignores
KUBECONFIG and ~/.kube/config: only --kubeconfig selects another cluster.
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
from typing import Iterator

sys.path.append(str(Path(__file__).resolve().parents[2] / "deploy"))

import cluster
import configuration
import images
import memory
import sandbox
import scenarios
import sizing
from mock_hub import Hub
from release import Release
from shell import CACHE, CHECKOUT, Failure, check

SCENARIOS = {
    "install": scenarios.install,
    "chart": configuration.chart,
    "sizing": lambda _: sizing.rendering(),
    "release-size": lambda _: images.check_release_size(),
    "notes": scenarios.notes,
    "files": scenarios.files,
    "metrics": scenarios.metrics,
    "forget": scenarios.forget,
    "kill": scenarios.kill,
    "restart": scenarios.restart,
    "upgrade": scenarios.upgrade,
    "kv-disk": scenarios.kv_disk,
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
    "memory": memory.limits,
    "settings": scenarios.settings,
}
SHORT = ("chart", "notes", "files", "metrics", "forget", "kill", "restart")
# These use the container runtime, images, volumes or ports of the private cluster.
PRIVATE_ONLY = {"release-size", "notes", "forget", "kill", "upgrade", "https", "errors", "memory"}
VALUES = Path(__file__).with_name("values.yaml")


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
    parser.add_argument("--from-chart", type=Path, help="install this earlier chart first, and upgrade from it")
    parser.add_argument("--keep", action="store_true", help="leave the private cluster running until Ctrl-C")
    parser.add_argument("--render", action="store_true", help="only check what the chart renders; needs no cluster")
    parser.add_argument("--supported", action="store_true", help="only check that this machine can host the cluster")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--host-pid", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.keep and args.kubeconfig:
        parser.error("--keep is for the private cluster")
    if bool(args.kubeconfig) != bool(args.values):
        parser.error("--kubeconfig and --values go together")
    available = [name for name in SCENARIOS if not (args.kubeconfig and name in PRIVATE_ONLY)]
    if unknown := set(args.scenarios) - {"short", *available}:
        parser.error(f"no scenario {', '.join(sorted(unknown))} on this cluster; choose from {', '.join(available)}")
    chosen = [name for word in args.scenarios or available for name in (SHORT if word == "short" else [word])]
    args.scenarios = [name for name in dict.fromkeys(["install", *chosen]) if name in available]
    return args


@contextlib.contextmanager
def timed(what: str) -> Iterator[None]:
    started = time.monotonic()
    yield
    print(f"{what}: ok ({time.monotonic() - started:.0f} s)")


def run_scenarios(release: Release, names: list[str]) -> None:
    for name in names:
        print(f"{name} ...")
        try:
            if name != "install":
                with timed("  prepare"):
                    scenarios.prepare(release)
            with timed(name):
                SCENARIOS[name](release)
        except Failure as error:
            release.report()
            raise Failure(f"{name} FAILED: {error}") from error
    print(f"test result: ok. {len(names)} scenarios passed")


def on_named_cluster(args: argparse.Namespace, work: Path) -> None:
    check(args.kubeconfig.is_file(), f"--kubeconfig {args.kubeconfig}: no such file")
    release = Release(args.kubeconfig, args.bin.resolve(), work, [VALUES, args.values], previous_chart=args.from_chart)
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
    cluster.start_runtime()
    with timed("cluster and images"), ThreadPoolExecutor() as pool:
        building = pool.submit(images.build_all, args.bin)
        cluster.start()
        building.result()

    hub = Hub(sandbox.NODE_IP, "hub-token")
    if "replace-model" in args.scenarios:
        files = (CACHE / "models/gpt2").iterdir()
        hub.repositories["openai-community/gpt2"] = {file.name: file.read_bytes() for file in files}
    model = "smollm2-135m-instruct"
    shutil.copytree(CACHE / "models" / model, work / "models" / model)
    shutil.copytree(memory.FIXTURES / memory.MODEL, work / "models" / memory.MODEL)
    cluster.kubectl("create", "-f-", stdin=json.dumps(cluster.volume("models", work / "models")))

    release = Release(cluster.KUBECONFIG, args.bin.resolve(), work / "log", [VALUES, work / "values.json"])
    release.previous_chart = args.from_chart
    release.create_namespace()
    release.kubectl("create", "secret", "generic", "hub", f"--from-literal=token={hub.token}")
    volume = release.create_claim("models", storageClassName="models")
    values = {
        "image": {"repository": images.REPOSITORY, "tag": "test", "pullPolicy": "Never"},
        "huggingFace": {"endpoint": hub.url, "tokenSecret": "hub"},
        "models": {"smollm2": {"huggingFace": "", "volume": volume, "path": model}},
    }
    (work / "values.json").write_text(json.dumps(values))
    if not args.keep:
        return run_scenarios(release, args.scenarios)
    try:
        run_scenarios(release, args.scenarios)
    except Failure as error:
        print(error)
        raise
    finally:
        keep(release, args.host_pid)


def keep(release: Release, host_pid: str) -> None:
    cluster.kubectl("config", "set-context", "--current", f"--namespace={release.namespace}")
    shell = f"env KUBECONFIG={release.kubeconfig} PATH={CACHE}/kubernetes/bin:$PATH bash"
    print(f"The cluster runs until Ctrl-C, with its API at {release.url}. For a shell with kubectl and helm:")
    print(f"  {sandbox.enter_command(host_pid)} {shell}")
    with contextlib.suppress(KeyboardInterrupt):
        threading.Event().wait()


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
    os.environ["PATH"] = f"{CACHE / 'kubernetes/bin'}:{os.environ['PATH']}:/usr/sbin:/sbin"
    tools = ["helm", "kubectl", *(cluster.TOOLS if private else [])]
    missing = [tool for tool in tools if not shutil.which(tool)]
    check(not missing, f"missing {', '.join(missing)}: run tests/kubernetes/install-tools")
    if args.render:
        configuration.rendering()
        sizing.rendering()
        print("test result: ok")
        return 0
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="millrace-kubernetes-") as work:
        if args.kubeconfig:
            on_named_cluster(args, Path(work))
            return 0
        status = sandbox.launch([sys.executable, "-Bu", *sys.argv, "--inside", work])
        if args.logs:
            shutil.copytree(f"{work}/log", args.logs, ignore=shutil.ignore_patterns("containers"), dirs_exist_ok=True)
        return status


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as error:
        sys.exit(f"test-kubernetes: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
