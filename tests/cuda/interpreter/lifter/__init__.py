"""Turns a kernel's machine code for sm_80 to sm_89 into text for the interpreter.

NVIDIA does not document these instructions. What each does is inferred from the PTX that it is compiled from, so
suspect the lifter first when one of LibTorch's kernels goes wrong. Timing is left out: each instruction ends before
the next begins. An unknown instruction faults when it is reached.
"""

from __future__ import annotations

from pathlib import Path

from . import control, floats, integers, memory
from .cubin import Cubin, Instruction
from .writer import Unknown, Writer, braced

LIFTS = {**integers.LIFTS, **floats.LIFTS, **memory.LIFTS, **control.LIFTS}


def lift(path: Path, kernel: str) -> str:
    """The text of a module with this one kernel of a cubin."""
    out = Writer(Cubin(path), kernel)
    for instruction in out.code:
        lift_instruction(out, instruction)

    lines = [variable(out.cubin, section, name) for section, name in out.variables.items()]
    parameters = []
    for index, (offset, size) in enumerate(out.cubin.parameters(kernel)):
        # The alignment gives a parameter the offset that the machine code expects.
        alignment = min(offset & -offset or 256, 256)
        parameters.append(f".param .align {alignment} .b8 p{index}[{size}]")
    shared_bytes = -(-out.cubin.size(f".nv.shared.{kernel}") // 128) * 128
    lines.append(f".entry {kernel}({','.join(parameters)}) .lifted_shared {shared_bytes} {{")
    lines.append(f".local .align 16 .b8 stack[{out.stack_bytes}];")
    return "\n".join([*lines, *out.lines, "}"])


def lift_instruction(out: Writer, instruction: Instruction) -> None:
    out.begin(instruction)
    start = len(out.lines)
    try:
        # Uniform instructions, which a warp computes once, differ only in their registers.
        LIFTS[instruction.name.removeprefix("U")](out, instruction.operands)
    except (Unknown, LookupError, ValueError):
        del out.lines[start:]
        out.emit("_".join([f"at_{instruction.address:x}", instruction.name, *instruction.modes]))


def variable(cubin: Cubin, section: str, name: str) -> str:
    # That section is all zeros, and has no bytes in the file.
    content = b"" if section == ".nv.global" else cubin.section(section)
    return f".global .align 16 .b8 {name}[{cubin.size(section)}] = {braced(content)};"
