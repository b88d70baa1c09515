"""The sources of Millrace's kernels in bf16, put together as kernels/src/cuda does, and compiled with NVRTC."""

from __future__ import annotations

import ctypes
import functools
import hashlib
import os
from pathlib import Path
from typing import NamedTuple

from build import ROOT, cache_folder
from lifter.cubin import write_whole

NVRTC = Path(os.environ.get("MILLRACE_NVRTC") or Path.home() / ".cache/millrace/nvrtc-13.2/lib")
THREADS = 128
SAMPLE_THREADS = 512


class Heads(NamedTuple):
    """A layer's attention. With a `latent` rank it is MLA."""

    heads: int
    kv_heads: int
    dim: int
    latent: int = 0
    fp8: bool = False
    block_tokens: int = 16

    def group_max(self) -> int:
        """The query heads that one block takes."""
        return 16 if self.latent else 4 if self.dim > 256 else 8

    def parts(self) -> int:
        return 1 if self.latent else 2


def read(*names: str) -> str:
    return "".join((ROOT / "kernels/cuda" / name).read_text() for name in names)


def macros(**numbers: int) -> str:
    return "".join(f"#define {name} {int(number)}\n" for name, number in numbers.items())


def common(fp8: bool = False) -> str:
    return ("#define FP8_CELLS 1\n" if fp8 else "") + "#define ELEMENT Bf16\n" + read("common.cuh")


def cells(shape: Heads) -> str:
    text = common(shape.fp8) + macros(HEADS=shape.heads, KV_HEADS=shape.kv_heads, HEAD_DIM=shape.dim)
    text += macros(PARTS=shape.parts(), VALUE_DIM=shape.latent or shape.dim, BLOCK_TOKENS=shape.block_tokens)
    return text + macros(GROUP_MAX=shape.group_max()) + read("fp8.cuh", "cells.cuh")


def copies(shape: Heads) -> str:
    return cells(shape) + read("scatter.cu", "split.cu", "gather.cu", "spill.cu", "shard.cu")


def paged_attention(shape: Heads) -> str:
    numbers = "" if shape.latent else "#define ATTEND attend\n"
    numbers += macros(WARPS=THREADS // 32, ELEMENT_BYTES=2, ALIGNED=1)
    return cells(shape) + numbers + read("paged_attention.cu", "tiles.cuh", "tiled_attention.cu")


def ops() -> str:
    files = "sample logits add_norm activation sinkhorn route latent expert_matvec host_rows"
    return macros(SAMPLE_THREADS=SAMPLE_THREADS) + common() + read(*(f"{name}.cu" for name in files.split()))


def quantized() -> str:
    return "#define PACKED\n" + common() + read("fp8.cuh", "quantized.cu")


def sparse(*files: str, fp8: bool = False, **numbers: int) -> str:
    return common(fp8) + macros(**numbers, ELEMENT_BYTES=2) + read("fp8.cuh", "entries.cuh", *files)


def recurrent(kind: str, heads: tuple[int, int], dims: tuple[int, int]) -> str:
    """`kind` is delta, kimi or mamba. The pairs are of keys and of values."""
    text = common() + macros(KEY_HEADS=heads[0], VALUE_HEADS=heads[1], KEY_DIM=dims[0], VALUE_DIM=dims[1])
    text += macros(TAPS=4, TILED=0, DELTA_THREADS=-(-dims[1] // 32) * 32)
    text += macros(MAMBA=kind == "mamba", KIMI=kind == "kimi", SIGMOID_GATE=kind == "kimi")
    return text + read("delta_net.cu") + (read("mamba.cu") if kind == "mamba" else "")


@functools.cache
def nvrtc() -> ctypes.CDLL:
    ctypes.CDLL(str(NVRTC / "libnvrtc-builtins.so.13.2"), ctypes.RTLD_GLOBAL)
    return ctypes.CDLL(str(NVRTC / "libnvrtc.so.13"))


def compiled(text: str, architecture: str) -> Path:
    """The file of its cubin for an architecture such as sm_89, or of its PTX for one such as compute_90."""
    path = cache_folder("kernels") / f"{hashlib.sha256(text.encode()).hexdigest()[:16]}-{architecture}"
    if path.exists():
        return path

    program = ctypes.c_void_p()
    nvrtc().nvrtcCreateProgram(ctypes.byref(program), text.encode(), None, 0, None, None)
    options = (ctypes.c_char_p * 2)(f"--gpu-architecture={architecture}".encode(), b"--std=c++17")
    if nvrtc().nvrtcCompileProgram(program, len(options), options):
        raise RuntimeError(output(program, "ProgramLog").decode())
    write_whole(path, output(program, "CUBIN" if architecture.startswith("sm_") else "PTX"))
    nvrtc().nvrtcDestroyProgram(ctypes.byref(program))
    return path


def output(program: ctypes.c_void_p, what: str) -> bytes:
    size = ctypes.c_size_t()
    getattr(nvrtc(), f"nvrtcGet{what}Size")(program, ctypes.byref(size))
    buffer = ctypes.create_string_buffer(size.value)
    getattr(nvrtc(), f"nvrtcGet{what}")(program, buffer)
    return buffer.raw
