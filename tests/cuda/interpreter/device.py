"""Launches single kernels in the interpreter, on numpy arrays. An access beyond an array is a fault."""

from __future__ import annotations

import ctypes
import functools
import struct
import unittest
from pathlib import Path
from typing import Any, Callable, Self

import numpy as np
from arrays import Array, to_bf16, to_fp8
from build import libraries
from lifter import lift
from sources import THREADS, compiled

# Of src/interpreter.h.
HAZARDS = 1
READ_ONLY, WRITTEN, UNWRITTEN = range(3)
# As LibTorch aligns its tensors.
ALIGNMENT = 512


class KernelFault(AssertionError):
    """What the interpreter has reported of a launch."""


class U64(int):
    """An argument of 64 bits. A plain int has 32."""


def pack(*values: object) -> bytes:
    """Arguments, or the fields of a struct without padding. An array is its address, and None a null pointer."""
    parts = []
    for value in values:
        if isinstance(value, bytes):
            parts.append(value)
        elif isinstance(value, np.ndarray):
            parts.append(struct.pack("Q", value.ctypes.data))
        elif value is None or isinstance(value, U64):
            parts.append(struct.pack("Q", value or 0))
        else:
            parts.append(struct.pack("f" if isinstance(value, float) else "I", value))
    return b"".join(parts)


@functools.cache
def interpreter() -> ctypes.CDLL:
    library = ctypes.CDLL(str(libraries() / "libinterpreter.so"))
    library.ptx_module.restype = ctypes.c_void_p
    library.ptx_launch.restype = ctypes.c_char_p
    library.ptx_instructions.restype = ctypes.c_ulonglong
    library.ptx_loaded_bytes.restype = ctypes.c_ulonglong
    return library


@functools.cache
def module(path: Path, lifted_kernel: str | None) -> ctypes.c_void_p:
    text = lift(path, lifted_kernel).encode() if lifted_kernel else path.read_bytes()
    return ctypes.c_void_p(interpreter().ptx_module(text))


class Device:
    """Runs the PTX for Hopper with the checks for hazards, or else the machine code for sm_89.

    Machine code moves unwritten registers about, so it cannot be checked for hazards. `edit` changes each source.
    """

    def __init__(self, runs_machine_code: bool, edit: Callable[[str], str] = str) -> None:
        self.runs_machine_code = runs_machine_code
        self.edit = edit
        self.random = np.random.default_rng(1)
        self.regions: list[Array] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for region in self.regions:
            interpreter().ptx_remove_region(ctypes.c_void_p(region.ctypes.data))

    def floats(self, *shape: int) -> Array:
        return self.random.standard_normal(shape).astype(np.float32)

    def noise(self, *shape: int, fp8: bool = False) -> Array:
        """Random numbers in bf16 or FP8."""
        return to_fp8(self.floats(*shape)) if fp8 else to_bf16(self.floats(*shape))

    def input(self, values: Any, dtype: Any = None) -> Array:
        """A copy that kernels may only read. None stays a null pointer."""
        return values if values is None else self.region(np.asarray(values, dtype), READ_ONLY)

    def ints(self, values: Any) -> Array:
        return self.input(values, np.int32)

    def inout(self, values: Array) -> Array:
        return self.region(values, WRITTEN)

    def output(self, shape: int | tuple[int, ...], dtype: Any) -> Array:
        """Unwritten memory with all bits set, which is a NaN in every format."""
        values = np.empty(shape, dtype)
        values.view(np.uint8).fill(255)
        return self.region(values, UNWRITTEN)

    def region(self, values: Array, kind: int) -> Array:
        room = np.empty(values.nbytes + 2 * ALIGNMENT, np.uint8)
        start = ALIGNMENT - room.ctypes.data % ALIGNMENT
        copy = room[start : start + values.nbytes].view(values.dtype).reshape(values.shape)
        copy[...] = values
        interpreter().ptx_add_region(ctypes.c_void_p(copy.ctypes.data), ctypes.c_size_t(copy.nbytes), kind)
        self.regions.append(copy)
        return copy

    def launch(self, source: str, kernel: str, grid: Any, arguments: list[object], threads: int = THREADS) -> int:
        """Returns the instructions that the interpreter ran."""
        path = compiled(self.edit(source), "sm_89" if self.runs_machine_code else "compute_90")
        loaded = module(path, kernel if self.runs_machine_code else None)
        sides = (ctypes.c_uint * 6)(*[*np.atleast_1d(grid), 1, 1][:3], threads, 1, 1)
        pointers = (ctypes.c_char_p * len(arguments))(*map(pack, arguments))

        flags = 0 if self.runs_machine_code else HAZARDS
        report = interpreter().ptx_launch(loaded, kernel.encode(), sides, 0, pointers, flags)
        if report:
            raise KernelFault(report.decode())
        return int(interpreter().ptx_instructions())

    def loaded_bytes(self, region: Array) -> int:
        """What the last launch loaded of an array. Only runs of PTX count it."""
        return int(interpreter().ptx_loaded_bytes(ctypes.c_void_p(region.ctypes.data)))


class KernelTest(unittest.TestCase):
    def check(self, case: Callable[..., None], *shape: Any, **options: Any) -> None:
        """Runs a case on the kernels' PTX, and on their machine code."""
        for runs_machine_code in (False, True):
            subtest = self.subTest(shape=shape, machine_code=runs_machine_code, **options)
            with subtest, Device(runs_machine_code) as device:
                case(device, *shape, **options)
