"""Builds the project's Containerfiles with buildah, on a base made of this machine's C libraries and no shell."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import cluster
import dist
from shell import CHECKOUT, check, run

REPOSITORY = "localhost/millrace"
WORK = Path("/var/lib/images")
PACKAGE = WORK / "package"
CA_ROOTS = "/etc/ssl/certs/ca-certificates.crt"
CONTROL_BYTES_MAX = 100_000_000
CONTROL_PROGRAMS = ("coordinator", "millctl", "millproxy")
CUDA_STAGES = {"TORCH": "torch", "SYSTEM": "slim", "ROOTS": "base"}
# The uncompressed size of each image that has been built.
BYTES: dict[str, int] = {}


def build_all(binaries: Path) -> None:
    dist.stage(binaries, PACKAGE)
    linked = run("ldd", *(PACKAGE / "bin" / name for name in dist.PROGRAMS))
    system = {path for path in re.findall(r"(/\S+) \(0x", linked) if not path.startswith(str(PACKAGE))}
    # The distroless base has CA certificates, and Debian's slim one has none.
    from_scratch("slim", {path: path for path in system}, "ENV PATH=/usr/bin")
    from_scratch("base", {path: path for path in (*system, CA_ROOTS)}, "ENV PATH=/usr/bin")
    from_scratch("pause", {"/sleep": str(shutil.which("busybox"))}, 'ENTRYPOINT ["/sleep", "inf"]')
    load("pause")
    for name in ("control", "node-cpu"):
        build(name)
        BYTES[name] = load(name)
        print(f"  image {name}: {BYTES[name] / 1e6:.0f} MB")
        for machine in cluster.machines():
            machine.ctr("images", "tag", f"{REPOSITORY}/{name}:test", f"{REPOSITORY}/{name}:next")


def build_released(release: Path) -> None:
    """Today's images with the release's programs and LibTorch in them, under the tag `released`."""
    binaries = release / "bin"
    for name in ("control", "node-cpu"):
        programs = binaries.iterdir() if name == "node-cpu" else map(binaries.joinpath, CONTROL_PROGRAMS)
        container = buildah("from", "--pull-never", "--quiet", f"{REPOSITORY}/{name}:test").strip()
        buildah("copy", container, *programs, "/opt/millrace/bin/")
        if name == "node-cpu":
            buildah("copy", container, (release / "lib").resolve(), "/opt/millrace/lib/")
        # The release is built without optimisation, and its kernels then overflow the default stack.
        buildah("config", f"--env=RUST_MIN_STACK={64 << 20}", container)
        buildah("commit", "--rm", container, f"{REPOSITORY}/{name}:released")
        load(name, "released")


def check_release_size() -> None:
    """Needs programs of the release profile."""
    check(BYTES["control"] < CONTROL_BYTES_MAX, "the control image exceeds 100 MB")


def build_cuda() -> None:
    """The CPU part of the PyTorch wheel, in the wheels' layout, stands in for the CUDA download."""
    files = {}
    for path in (PACKAGE / "lib").iterdir():
        folder = "nvidia/cu13" if path.name.startswith("libcu") else "torch"
        files[f"/wheels/{folder}/lib/{path.name}"] = str(path)
    from_scratch("torch", files, "")
    stages = (f"--build-arg={name}={REPOSITORY}/{image}:test" for name, image in CUDA_STAGES.items())
    build("node-cuda", *stages)
    load("node-cuda")


def buildah(*words: object) -> str:
    return run("buildah", "--storage-driver=overlay", "--root", WORK / "storage", "--runroot=/run/buildah", *words)


def build(name: str, *options: str) -> None:
    file = CHECKOUT / f"deploy/containers/{name}.Containerfile"
    base = f"--build-arg=BASE={REPOSITORY}/base:test"
    buildah("build", "--pull-never", base, *options, "-f", file, "-t", f"{REPOSITORY}/{name}:test", PACKAGE)
    container = buildah("from", "--pull-never", "--quiet", f"{REPOSITORY}/{name}:test").strip()
    has_roots = Path(buildah("mount", container).strip() + CA_ROOTS).is_file()
    buildah("rm", container)
    check(has_roots, f"the image {name} has no CA certificates, so it cannot download a model")


def from_scratch(name: str, files: dict[str, str], instruction: str) -> None:
    for inside, source in files.items():
        target = WORK / name / f"root{inside}"
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, target)
    (WORK / name / "Containerfile").write_text(f"FROM scratch\nCOPY root /\n{instruction}\n")
    buildah("build", "-t", f"{REPOSITORY}/{name}:test", WORK / name)
    shutil.rmtree(WORK / name)


def load(name: str, tag: str = "test") -> int:
    """Hands the image to every machine and returns its uncompressed size."""
    image, archive = f"{REPOSITORY}/{name}:{tag}", WORK / f"{name}.tar"
    buildah("push", image, f"docker-archive:{archive}:{image}")
    for machine in cluster.machines():
        machine.ctr("images", "import", archive)
    size = archive.stat().st_size
    archive.unlink()
    return size
