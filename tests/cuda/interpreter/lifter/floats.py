"""Lifts arithmetic in f32, f64 and bf16, conversions, and the tensor cores' matmul. There is no f16."""

from __future__ import annotations

import re
import struct

from .writer import NUMBER, Lift, Value, Words, Writer, braced, registers, require


def bits_of(number: float) -> int:
    return int.from_bytes(struct.pack("<f", number), "little")


def float_type(out: Writer) -> str:
    return "f64" if out.instruction.name[0] == "D" else "f32"


def rounding(out: Writer) -> str:
    """As parts of an opcode."""
    return "".join(f".{mode.lower()}" for mode in out.instruction.modes if mode in ("RZ", "RM", "RP", "FTZ"))


def arithmetic(out: Writer, words: Words) -> None:
    kind = float_type(out)
    operands = out.values(words[1:], kind)
    # M4 multiplies by 4, and D4 divides.
    if scale := out.mode("M2", "M4", "M8", "D2", "D4", "D8"):
        operands[0] = out.new("mul.f32", operands[0], bits_of(int(scale[1]) if scale[0] == "M" else 1 / int(scale[1])))

    opcode = f"{out.instruction.name[1:].lower()}{rounding(out)}.{kind}"
    if out.mode("SAT"):
        out.set(words[0], "cvt.sat.f32.f32", out.new(opcode, *operands))
    else:
        out.set_as(kind, words[0], opcode, *operands)


def compare(out: Writer, words: Words) -> None:
    kind = float_type(out)
    opcode = f"setp.{out.instruction.modes[0].lower()}{rounding(out)}.{kind}"
    out.set_comparison(words, out.new(opcode, *out.values(words[2:4], kind)))


def compare_to_float(out: Writer, words: Words) -> None:
    require(out.mode("BF"))
    result = out.new(f"setp.{out.instruction.modes[1].lower()}{rounding(out)}.f32", *out.values(words[1:3], "f32"))
    out.set(words[0], "selp.b32", bits_of(1), 0, out.new(f"{out.combination()}.pred", result, out.value(words[3])))


def check_division(out: Writer, words: Words) -> None:
    """Whether a division needs its slow path. That path is always right, so all unusual numbers take it."""
    least, most = bits_of(2.0**-47), bits_of(2.0**49)
    is_unusual = []
    for value in out.values(words[1:], "f32"):
        size = out.new("and.b32", value, 0x7FFFFFFF)
        is_unusual.append(out.new("setp.gt.u32", out.new("sub.s32", size, least), most - least))
    out.set(words[0], "or.pred", *is_unusual)


def special_function(out: Writer, words: Words) -> None:
    [function] = out.instruction.modes
    value = out.value(words[1], "f32")
    if function.endswith("64H"):
        # Only the upper half of an f64 goes in and comes out.
        opcode = {"RCP64H": "rcp.f64", "RSQ64H": "rsqrt.f64"}[function]
        out.set(words[0], "shr.u64", out.new(opcode, out.new("shl.b64", value, 32)), 32)
        return
    if function in ("SIN", "COS"):
        # The operand counts whole turns.
        value = out.new("mul.f32", value, bits_of(6.283185307179586))
    out.set(words[0], f"{'rsqrt' if function == 'RSQ' else function.lower()}.ftz.f32", value)


def convert(out: Writer, words: Words) -> None:
    name = out.instruction.name
    real = (out.mode("F64", "F16", "BF16") or "F32").lower()
    whole = {"TRUNC": ".rzi", "FLOOR": ".rmi", "CEIL": ".rpi", "": ".rni"}[out.mode("TRUNC", "FLOOR", "CEIL")]
    if name == "F2F":
        to, source = (mode.lower() for mode in out.instruction.modes if re.fullmatch(r"B?F\d+", mode))
        whole = ""
    elif name == "FRND":
        to, source = real, real
    elif name == "F2I":
        to, source = out.integer_type(), real
    else:
        to, source = real, out.integer_type()
        whole = ""
    out.set_as(to, words[0], f"cvt{whole}{rounding(out)}.{to}.{source}", out.value(words[1], source))


def pack_bf16(out: Writer, words: Words) -> None:
    require(out.mode("BF16") and out.mode("PACK_AB") and not rounding(out))
    out.set(words[0], "cvt.rn.bf16x2.f32", *out.values(words[1:], "f32"))


def bf16_pair(out: Writer, word: str) -> Value:
    register, _, order = word.lstrip("-").partition(".")
    pair = out.value(register)
    if order:
        pair = out.new("prmt.b32", pair, 0, {"H0_H0": 0x1010, "H1_H1": 0x3232}[order])
    return out.new("xor.b32", pair, 0x80008000) if word[0] == "-" else pair


def fma_pairs(out: Writer, words: Words) -> None:
    # The compiler loads a constant as -0 * 0 plus that constant.
    if words[1:3] == ["-RZ", "RZ"]:
        out.set(words[0], "mov.b32", out.value(words[3]))
        return
    require(out.instruction.modes == ["BF16_V2"])

    # A constant pair is printed as two numbers, and either gives the bits of both.
    numbers = [index for index, word in enumerate(words) if NUMBER.match(word)]
    kept = [index for index in range(1, len(words)) if index not in numbers[1:]]
    operands = [out.value(words[index]) if index in numbers else bf16_pair(out, words[index]) for index in kept]
    out.set(words[0], "fma.rn.bf16x2", *operands)


def multiply_tiles(out: Writer, words: Words) -> None:
    require(out.mode("F32") and out.mode("BF16", "TF32"))
    a, b = registers(words[1], 4), registers(words[2], 2)
    if out.mode("1688") and out.mode("BF16"):
        # Half as many products are the whole matmul with zeros.
        a, b = [*a[:2], 0, 0], [b[0], 0]
    shape = "m16n8k8.tf32" if out.mode("TF32") else "m16n8k16.bf16"
    out.emit(f"mma.sync.aligned.{shape}", *map(braced, (registers(words[0], 4), a, b, registers(words[3], 4))))


LIFTS: dict[str, Lift] = {
    **dict.fromkeys(["FADD", "FMUL", "FFMA", "DADD", "DMUL", "DFMA"], arithmetic),
    **dict.fromkeys(["FSETP", "DSETP"], compare),
    **dict.fromkeys(["FRND", "F2F", "F2I", "I2F", "I2FP"], convert),
    "FSET": compare_to_float,
    "FCHK": check_division,
    "MUFU": special_function,
    "F2FP": pack_bf16,
    "HFMA2": fma_pairs,
    "HMMA": multiply_tiles,
}
