#!/usr/bin/env python3
"""Packages built binaries and LibTorch as a relocatable directory, then archives or installs it.

The directory is also the build context of the Containerfiles in deploy/containers.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parent.parent
NODES = ("prefill-node", "decode-node")
PROGRAMS = ("coordinator", "millctl", "millproxy", "millload", *NODES)
RELATIVE_RPATH = b"$ORIGIN/../lib"
# All golden models would take a third of PyPI's limit. Only llama-heads-128 can be split between eight ranks.
WHEEL_GOLDEN = (
    "llama-gqa-tied",
    "llama-heads-128",
    "qwen3",
    "qwen3-moe",
    "qwen3-5",
    "gemma3",
    "gpt-oss",
    "deepseek-v3",
)
# The files in docs/ that build the manual.
NOT_MANUAL = ("*build.py", "generate_cli.py", "book.toml", "site.css", "__pycache__")


class DistError(Exception):
    """The package cannot be made."""


def stage(binaries: Path, package: Path) -> None:
    """Writes the package. An earlier one is replaced only when the new one is complete."""
    if package.exists() and not (package / "licenses/millrace").is_dir():
        raise DistError(f"{package} exists and is not a Millrace package")
    package.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=package.parent) as scratch:
        new = Path(scratch) / "new"
        fill(binaries, new)
        if package.exists():
            package.rename(Path(scratch) / "old")
        new.rename(package)


def fill(binaries: Path, package: Path) -> None:
    libraries = copy_programs(binaries, package)
    # Symbols are a quarter of a program. The coordinator and the nodes keep theirs, for backtraces and profiles.
    subprocess.run(["strip", package / "bin/millctl", package / "bin/millproxy"], check=True)
    detach_symbols(package / "bin/coordinator")
    if not (libraries / "libtorch_cpu.so").is_file():
        raise DistError(f"LibTorch is no longer in {libraries}: run `make setup`")
    for folder in ("lib", "setup"):
        (package / folder).mkdir()
    for library in filter(is_elf, libraries.glob("*.so*")):
        shutil.copy(library, package / "lib")
    if (libraries.parent / "licenses").is_dir():
        shutil.copytree(libraries.parent / "licenses", package / "licenses")
    (package / "licenses/millrace").mkdir(parents=True)
    shutil.copy(CHECKOUT / "LICENSE", package / "licenses/millrace")
    shutil.copy(CHECKOUT / "deploy/archive-readme.txt", package / "README")
    # `setup/fetch.py cuda` fetches LibTorch's CUDA libraries, which are too large to package.
    for script in ("fetch.py", "download.py"):
        shutil.copy(CHECKOUT / "deploy" / script, package / "setup")
    shutil.copy(CHECKOUT / "crates" / "c10d" / "cpp" / "nccl.cpp", package / "setup")
    copy_share(package / "share", [path.parent for path in CHECKOUT.glob("tests/data/tiny-*/golden.jsonl")])
    # Containers run as another user, whatever the builder's umask was.
    for path in (package, *package.rglob("*")):
        path.chmod(0o755 if path.is_dir() or path.parent.name == "bin" else 0o644)


def fill_wheel(binaries: Path, package: Path) -> None:
    """A wheel has no LibTorch, and no symbols, so that it stays under PyPI's limit."""
    copy_programs(binaries, package)
    subprocess.run(["strip", *(package / "bin").iterdir()], check=True)
    copy_share(package / "share", [CHECKOUT / f"tests/data/tiny-{name}" for name in WHEEL_GOLDEN])


def copy_programs(binaries: Path, package: Path) -> Path:
    """Returns the folder of the LibTorch that the nodes were linked with."""
    if missing := [name for name in PROGRAMS if not (binaries / name).is_file()]:
        raise DistError(f"{binaries} lacks {', '.join(missing)}: run `cargo build --release`")
    (package / "bin").mkdir(parents=True)
    for name in PROGRAMS:
        shutil.copy(binaries / name, package / "bin")
    folders = {relocate(package / "bin" / name) for name in NODES}
    if len(folders) > 1:
        raise DistError(f"the nodes in {binaries} link different LibTorch builds: run `cargo build --release`")
    return folders.pop()


def copy_share(share: Path, golden: list[Path]) -> None:
    """`golden`: the models that `millctl gpu-check` runs."""
    for model in golden:
        shutil.copytree(model, share / "golden" / model.name)
    copy_manual(share / "doc")
    shutil.copytree(CHECKOUT / "deploy/systemd", share / "systemd")


def copy_manual(folder: Path) -> None:
    """The pages that `millctl docs` prints, in the checkout's layout, so that the links between them work."""
    shutil.copytree(CHECKOUT / "docs", folder / "docs", ignore=shutil.ignore_patterns(*NOT_MANUAL))
    for page in CHECKOUT.glob("*.md"):
        shutil.copy(page, folder)


def relocate(binary: Path) -> Path:
    """Removes the builder's LibTorch folder from the rpath, in place as chrpath does, and returns that folder."""
    dynamic = subprocess.check_output(["readelf", "--dynamic", binary], env={**os.environ, "LC_ALL": "C"})
    rpath = re.search(rb"path: \[((.+):" + re.escape(RELATIVE_RPATH) + rb")\]", dynamic)
    if rpath is None:
        raise DistError(f"{binary.name} lacks the rpath of deploy/libtorch_rpath.rs: run `cargo build --release`")
    binary.write_bytes(binary.read_bytes().replace(rpath[1], RELATIVE_RPATH.ljust(len(rpath[1]), b"\0"), 1))
    return Path(os.fsdecode(rpath[2]))


def detach_symbols(binary: Path) -> None:
    """Moves a program's symbols to a file that backtraces, gdb and perf find, and that an image can leave out."""
    symbols = binary.parent / ".debug" / f"{binary.name}.debug"
    symbols.parent.mkdir(exist_ok=True)
    subprocess.run(["objcopy", "--only-keep-debug", binary, symbols], check=True)
    subprocess.run(["objcopy", "--strip-all", f"--add-gnu-debuglink={symbols}", binary], check=True)


def is_elf(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def archive(package: Path, level: int) -> Path:
    """Writes millrace-VERSION-ARCH-linux.tar.gz beside the package."""
    version = subprocess.check_output([package / "bin/millctl", "--version"], text=True).split()[1]
    name = f"millrace-{version}-{platform.machine()}-linux"
    partial = package.with_name(f"{name}.part")
    with tarfile.open(partial, "w:gz", compresslevel=level) as tar:
        tar.add(package, name, filter=without_owner)
    return partial.replace(package.with_name(f"{name}.tar.gz"))


def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    return member


def install(binaries: Path, prefix: Path) -> None:
    """Puts the package in PREFIX/lib/millrace, so that its libraries shadow no others, and links it into PREFIX/bin."""
    links = {prefix / "bin" / name: f"../lib/millrace/bin/{name}" for name in PROGRAMS}
    for link, target in links.items():
        if os.path.lexists(link) and not (link.is_symlink() and os.readlink(link) == target):
            raise DistError(f"{link} exists and is not from an earlier install: remove it or choose another prefix")
    stage(binaries, prefix / "lib/millrace")
    (prefix / "bin").mkdir(exist_ok=True)
    for link, target in links.items():
        if not link.is_symlink():
            link.symlink_to(target)


def uninstall(prefix: Path) -> bool:
    """Removes what `install` made, and nothing else. Returns whether there was anything."""
    package = prefix / "lib/millrace"
    if package.exists() and not (package / "licenses/millrace").is_dir():
        raise DistError(f"{package} is not a Millrace package")
    links = [prefix / "bin" / name for name in PROGRAMS]
    ours = [link for link in links if link.is_symlink() and os.readlink(link) == f"../lib/millrace/bin/{link.name}"]
    for link in ours:
        link.unlink()
    if not package.exists():
        return bool(ours)
    shutil.rmtree(package)
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--bin", type=Path, help="folder of the built binaries")
    parser.add_argument("--out", type=Path, default=CHECKOUT / "dist", help="output folder (default: dist)")
    parser.add_argument("--level", type=int, choices=range(10), default=6, help="gzip level (default: 6)")
    parser.add_argument("--prefix", type=Path, help="install under this prefix instead of writing an archive")
    parser.add_argument("--uninstall", type=Path, metavar="PREFIX", help="remove an install from this prefix")
    args = parser.parse_args()
    if not args.bin and not args.uninstall:
        parser.error("--bin is required")
    try:
        if args.uninstall:
            removed = uninstall(args.uninstall.expanduser())
            print(f"dist: {'removed Millrace from' if removed else 'Millrace is not installed in'} {args.uninstall}")
        elif args.prefix:
            install(args.bin, args.prefix.expanduser())
            print(f"dist: installed {', '.join(PROGRAMS)} in {args.prefix / 'bin'}")
        else:
            stage(args.bin, args.out / "millrace")
            print(f"dist: wrote {archive(args.out / 'millrace', args.level)}")
    except (DistError, OSError, subprocess.CalledProcessError) as error:
        print(f"dist: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
