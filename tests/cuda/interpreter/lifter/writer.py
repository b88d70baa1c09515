"""Writes a kernel's text, and reads the operands of machine instructions into it.

A *word* is an operand as nvdisasm prints it, such as `-R4` or `c[0x0][0x160]`. A *value* is an operand of the text.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable
from typing import Callable, Union

from .cubin import Cubin, Instruction

Value = Union[str, int]
Words = list[str]

# DYNAMIC_SHARED of src/program.h.
SHARED_START = 64 << 10
# Constant bank 0 has the launch's sizes, the windows of shared and local memory, the stack pointer and the parameters.
BANK: dict[int, Value] = {0: "%ntid.x", 4: "%ntid.y", 8: "%ntid.z", 12: "%nctaid.x", 16: "%nctaid.y", 20: "%nctaid.z"}
BANK |= {24: SHARED_START, 28: 1 << 30, 36: 1 << 29}
STACK_POINTER_OFFSET = 40
PARAMETERS_OFFSET = 0x160
# Takes a result that nothing reads.
UNUSED = "%t0"
NUMBER = re.compile(r"[-+]?(\d|INF|[QS]NAN)")


class Unknown(Exception):
    """A form of an instruction that the lifter does not know."""


def require(is_known: object) -> None:
    if not is_known:
        raise Unknown


def is_predicate(word: str) -> bool:
    return bool(re.fullmatch(r"!?U?P[\dT]", word))


def is_constant(word: str) -> bool:
    """Whether a register is RZ or PT, or a uniform one of these, which ignore what is written to them."""
    return word[-1] in "ZT"


def registers(word: str, count: int) -> list[Value]:
    """So many consecutive registers from this one on."""
    if word.endswith("Z"):
        return [0] * count
    prefix = word.rstrip("0123456789")
    return [f"%{prefix}{int(word[len(prefix) :]) + at}" for at in range(count)]


def braced(values: Iterable[Value]) -> str:
    return "{" + ",".join(map(str, values)) + "}"


class Writer:
    def __init__(self, cubin: Cubin, kernel: str) -> None:
        self.cubin = cubin
        self.kernel = kernel
        self.code = cubin.code(kernel)
        self.raw = cubin.section(f".text.{kernel}")
        self.pointers = cubin.pointers()
        self.stack_bytes = stack_bytes(self.code)
        self.lines: list[str] = []
        # The name in the text of each section that the kernel reads.
        self.variables: dict[str, str] = {}
        self.instruction = self.code[0]
        self.guard = ""
        self.temporaries = 0

    def begin(self, instruction: Instruction) -> None:
        self.instruction = instruction
        self.guard = ""
        self.temporaries = 0
        self.lines.append(f"L{instruction.address}:")
        if not instruction.guard:
            return

        # An instruction may change its own guard, which its later lines must not see.
        predicate = instruction.guard.lstrip("!")
        if is_constant(predicate) or predicate in instruction.operands or instruction.name == "R2P":
            self.guard = f"@{self.new('mov.b32', self.value(instruction.guard))} "
        else:
            self.guard = f"@{instruction.guard.replace(predicate, '%' + predicate)} "

    def mode(self, *names: str) -> str:
        """The first of these modes that the instruction has, or an empty string."""
        return next((name for name in names if name in self.instruction.modes), "")

    def emit(self, opcode: str, *operands: Value, guard: str | None = None) -> None:
        """A line under the instruction's guard, or under another."""
        self.lines.append(f"{self.guard if guard is None else guard}{opcode} {','.join(map(str, operands))};")

    def new(self, opcode: str, *operands: Value) -> str:
        """A result in a temporary register. Only what touches memory or other lanes needs the guard."""
        self.temporaries += 1
        result = f"%t{self.temporaries}"
        self.emit(opcode, result, *operands, guard=None if opcode.startswith(("ld", "atom", "match", "redux")) else "")
        return result

    def set(self, word: str, opcode: str, *operands: Value) -> None:
        if not is_constant(word):
            self.emit(opcode, f"%{word}", *operands)

    def set_pair(self, word: str, value: Value) -> None:
        """Puts 64 bits into a register and the next."""
        if not is_constant(word):
            self.emit("mov.b64", braced(registers(word, 2)), value)

    def set_as(self, kind: str, word: str, opcode: str, *operands: Value) -> None:
        if kind.endswith("64"):
            self.set_pair(word, self.new(opcode, *operands))
        else:
            self.set(word, opcode, *operands)

    def values(self, words: Words, kind: str = "u32") -> list[Value]:
        return [self.value(word, kind) for word in words]

    def value(self, word: str, kind: str = "u32") -> Value:
        """An operand that is read as this type."""
        if is_predicate(word):
            return self.predicate(word)
        if NUMBER.match(word):
            return self.number(word, kind)
        if word[0] == "|":
            return self.new(f"abs.{kind}", self.value(word[1:].removesuffix("|"), kind))
        if word[0] in "-~":
            return self.new(f"{'neg' if word[0] == '-' else 'not'}.{kind}", self.value(word[1:], kind))
        if word[0] == "c":
            return self.constant(word, "u64" if kind.endswith("64") else "u32")

        register, _, part = word.partition(".")
        if kind.endswith("64"):
            return 0 if is_constant(register) else self.new("mov.b64", braced(registers(register, 2)))
        [whole] = registers(register, 1)
        if not part:
            return whole
        return self.new("shr.u32", whole, 31 if part == "SIGN" else {"B": 8, "H": 16}[part[0]] * int(part[1:]))

    def predicate(self, word: str) -> Value:
        if is_constant(word):
            return int(word[0] != "!")
        return self.new("not.pred", f"%{word[1:]}") if word[0] == "!" else f"%{word}"

    def number(self, word: str, kind: str) -> int:
        if "x" in word:
            return int(word, 16)
        # nvdisasm prints a float in decimal, so its bits come from the instruction, which has an f64's upper half.
        (bits,) = struct.unpack_from("<I", self.raw, self.instruction.address + 4)
        return int(bits << 32 if kind == "f64" else bits)

    def constant(self, word: str, kind: str) -> Value:
        """`c[BANK][OFFSET]`, where a register may be added to the offset."""
        bank_word, place = re.findall(r"\[(.*?)\]", word)
        bank = int(bank_word, 16)
        terms = place.split("+")
        offset = sum(int(term, 16) for term in terms if "x" in term)
        indices = [term for term in terms if "x" not in term and not is_constant(term)]
        section = f".nv.constant2.{self.kernel}" if bank == 2 else f".nv.constant{bank}"
        size = int(kind[1:]) // 8

        if indices:
            index = self.new("add.s32", f"%{indices[0]}", offset if bank else offset - PARAMETERS_OFFSET)
            address = self.new("add.s64", self.new("cvt.s64.s32", index), self.variable(section) if bank else "p0")
            return self.new(f"ld.{'const' if bank else 'param'}.{kind}", f"[{address}]")
        if bank == 4:
            target, start = self.pointers[offset // 8 * 8]
            if not target:
                return 0
            return self.new("shr.u64", self.new("add.s64", self.variable(target), start), offset % 8 * 8)
        if bank:
            return int.from_bytes(self.cubin.section(section)[offset : offset + size], "little", signed=kind[0] == "s")
        if offset >= PARAMETERS_OFFSET:
            return self.new(f"ld.param.{kind}", f"[p0+{offset - PARAMETERS_OFFSET}]")
        halves = [self.stack_bytes if at == STACK_POINTER_OFFSET else BANK.get(at, 0) for at in (offset, offset + 4)]
        return halves[0] if size < 8 else self.new("mov.b64", braced(halves))

    def variable(self, section: str) -> str:
        return self.variables.setdefault(section, f"data{len(self.variables)}")

    def integer_type(self) -> str:
        return (self.mode("U8", "S8", "U16", "S16", "U32", "U64", "S64") or "S32").lower()

    def set_comparison(self, words: Words, result: Value) -> None:
        """Sets the two predicates of a comparison: its result and the opposite, each combined with a third."""
        opcode = f"{self.combination()}.pred"
        third = self.value(words[4])
        # The third may be the first, so that is set last.
        opposite = None if is_constant(words[1]) else self.new(opcode, self.new("not.pred", result), third)
        self.set(words[0], opcode, result, third)
        if opposite:
            self.set(words[1], "mov.b32", opposite)

    def combination(self) -> str:
        mode = self.mode("AND", "OR", "XOR")
        require(mode)
        return mode.lower()


Lift = Callable[[Writer, Words], None]


def stack_bytes(code: list[Instruction]) -> int:
    """R1 is the stack pointer. The frames of all functions together are enough."""
    frames = [own.operands[2] for own in code if own.name == "IADD3" and own.operands[:2] == ["R1", "R1"]]
    total = sum(-int(frame, 16) for frame in frames if frame.startswith("-0x"))
    return total + -total % 16
