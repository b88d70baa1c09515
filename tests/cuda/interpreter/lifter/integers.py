"""Lifts moves, integer arithmetic and operations on bits and predicates."""

from __future__ import annotations

import re

from .writer import Lift, Value, Words, Writer, braced, is_constant, is_predicate, require

# A value, and "-" if it is negated or "~" if it is complemented.
Term = tuple[Value, str]
PREDICATES = 7


def signedness(out: Writer) -> str:
    return "u32" if out.mode("U32") else "s32"


def move(out: Writer, words: Words) -> None:
    out.set(words[0], "mov.b32", out.value(words[1]))


def clear(out: Writer, words: Words) -> None:
    require(words[1] == "SRZ")
    out.set_as("u32" if out.mode("32") else "u64", words[0], "mov.b64", 0)


def read_special(out: Writer, words: Words) -> None:
    name = words[1].removeprefix("SR_")
    if name.endswith("MASK"):
        # The lanes whose index is less than its own, equal to it, and so on.
        factor, addend = {"LT": (1, -1), "LE": (2, -1), "EQ": (1, 0), "GE": (-1, 0), "GT": (-2, 0)}[name[:2]]
        out.set(words[0], "add.s32", out.new("shl.b32", factor, "%laneid"), addend)
    else:
        require(re.fullmatch(r"TID\..|CTAID\..|LANEID", name))
        out.set(words[0], "mov.b32", f"%{name.lower()}")


def load_constant(out: Writer, words: Words) -> None:
    kind = "u64" if out.mode("64") else out.integer_type()
    out.set_as(kind, words[0], "mov.b64", out.constant(words[1], kind))


class Sum:
    """The operands of an addition: its result, the predicates that take its carries, its terms, and carries to add."""

    def __init__(self, out: Writer, words: Words) -> None:
        self.out = out
        self.result = words[0]
        self.carries_out = [word for word in words[1:3] if is_predicate(word) and not is_constant(word)]
        self.terms = [word for word in words[1:] if not is_predicate(word)]
        self.carries_in = [word for word in words[3:] if is_predicate(word)]

    def term(self, index: int) -> Term:
        word = self.terms[index]
        if word[0] in "-~" and word[1:3] != "0x":
            return self.out.value(word[1:]), word[0]
        return self.out.value(word), ""

    def add(self, terms: list[Term]) -> None:
        """With carries the sum has 64 bits, and a negation is the complement and 1, which may carry itself."""
        out = self.out
        carries = [word for word in self.carries_in if word not in ("!PT", "!UPT")]
        parts: list[Value] = [out.new("and.b32", out.value(word), 1) for word in carries]
        for value, sign in terms:
            if sign:
                value = out.new("not.b32" if self.carries_out or sign == "~" else "neg.s32", value)
            if value != 0:
                parts.append(out.new("cvt.u64.u32", value) if self.carries_out else value)
            if sign == "-" and self.carries_out:
                parts.append(1)

        parts += [0] * (2 - len(parts))
        while len(parts) > (1 if self.carries_out else 2):
            parts.append(out.new("add.s64", parts.pop(), parts.pop()))
        out.set(self.result, "add.s32", parts[0], 0 if self.carries_out else parts[1])
        for count, word in enumerate(self.carries_out, 1):
            out.set(word, "setp.ge.u64", parts[0], count << 32)


def add_three(out: Writer, words: Words) -> None:
    total = Sum(out, words)
    total.add([total.term(index) for index in range(len(total.terms))])


def multiply_add(out: Writer, words: Words) -> None:
    total = Sum(out, words)
    if out.mode("WIDE", "HI"):
        multiply_add_wide(out, total)
    elif out.mode("MOV"):
        out.set(words[0], "mov.b32", out.value(total.terms[2]))
    elif total.carries_out or total.carries_in:
        total.add([(out.new("mul.lo.s32", *out.values(total.terms[:2])), ""), total.term(2)])
    else:
        out.set(words[0], "mad.lo.s32", *out.values(total.terms))


def multiply_add_wide(out: Writer, total: Sum) -> None:
    result = out.new(f"mul.wide.{signedness(out)}", *out.values(total.terms[:2]))
    addends = [out.value(total.terms[2], "u64"), *(out.new("and.b32", out.value(word), 1) for word in total.carries_in)]
    carry: Value = 0
    for addend in addends:
        before = result
        result = out.new("add.s64", before, addend)
        if total.carries_out:
            carry = out.new("or.pred", carry, out.new("setp.lt.u64", result, before))

    if out.mode("HI"):
        out.set(total.result, "shr.u64", result, 32)
    else:
        out.set_pair(total.result, result)
    if total.carries_out:
        out.set(total.carries_out[0], "mov.b32", carry)


def shift_add(out: Writer, words: Words) -> None:
    """With HI it takes the upper half of a shifted number of 64 bits."""
    total = Sum(out, words)
    value, sign = total.term(0)
    shift = int(total.terms[-1], 16)
    if not out.mode("HI"):
        shifted = out.new("shl.b32", value, shift)
    elif out.mode("SX32"):
        shifted = out.new("shr.u64", out.new("cvt.s64.s32", value), 32 - shift)
    else:
        shifted = out.new("shr.u64", out.new("mov.b64", braced([value, out.value(total.terms[2])])), 32 - shift)
    total.add([(shifted, sign), total.term(1)])


def logic(out: Writer, words: Words) -> None:
    """A predicate before the result says whether that is not zero."""
    if not is_predicate(words[0]):
        out.set(words[0], "lop3.b32", *out.values(words[1:5]))
        return
    result = out.new("lop3.b32", *out.values(words[2:6]))
    out.set(words[0], "or.pred", out.new("setp.ne.u32", result, 0), out.value(words[6]))
    out.set(words[1], "mov.b32", result)


def predicate_logic(out: Writer, words: Words) -> None:
    inputs = out.values(words[2:5])
    tables = [(word, table) for word, table in zip(words[:2], words[5:]) if not is_constant(word)]
    # Both results are computed before either is set, because one may be an input.
    results = [(word, out.new("lop3.b32", *inputs, table)) for word, table in tables]
    for word, result in results:
        out.set(word, "mov.b32", result)


def funnel_shift(out: Writer, words: Words) -> None:
    kind = out.integer_type()
    bits = int(kind[1:])
    count = out.value(words[2])
    count = out.new("and.b32", count, bits - 1) if out.mode("W") else out.new("min.u32", count, bits)
    both = out.new("mov.b64", braced(out.values([words[1], words[3]])))
    shifted = out.new("shl.b64" if out.mode("L") else f"shr.{kind[0]}64", both, count)
    out.set(words[0], "shr.u64", shifted, 32 if out.mode("HI") else 0)


def compare(out: Writer, words: Words) -> None:
    a, b = out.values(words[2:4])
    result = out.new(f"setp.{out.instruction.modes[0].lower()}.{signedness(out)}", a, b)
    if out.mode("EX"):
        # These are the upper halves of two numbers. If they are equal, the result of the lower halves stands.
        result = out.new("selp.b32", out.value(words[5]), result, out.new("setp.eq.u32", a, b))
    out.set_comparison(words, result)


def select(out: Writer, words: Words) -> None:
    out.set(words[0], "selp.b32", *out.values(words[1:], "f32"))


def min_or_max(out: Writer, words: Words) -> None:
    require(not out.mode("NAN"))
    kind = "f32" if out.instruction.name == "FMNMX" else signedness(out)
    a, b, takes_min = out.values(words[1:], kind)
    if isinstance(takes_min, int):
        out.set(words[0], f"{'min' if takes_min else 'max'}.{kind}", a, b)
    else:
        out.set(words[0], "selp.b32", out.new(f"min.{kind}", a, b), out.new(f"max.{kind}", a, b), takes_min)


def unary(opcode: str) -> Lift:
    return lambda out, words: out.set(words[0], opcode, out.value(words[1]))


def find_leading_one(out: Writer, words: Words) -> None:
    require(out.mode("U32") and len(words) == 2)
    zeros = out.new("clz.b32", out.value(words[1]))
    if out.mode("SH"):
        out.set(words[0], "selp.b32", -1, zeros, out.new("setp.eq.u32", zeros, 32))
    else:
        out.set(words[0], "sub.s32", 31, zeros)


def extend_sign(out: Writer, words: Words) -> None:
    rest = out.new("sub.s32", 64, out.new("min.u32", out.value(words[2]), 32))
    out.set(words[0], f"shr.{signedness(out)[0]}64", out.new("shl.b64", out.value(words[1]), rest), rest)


def bit_mask(out: Writer, words: Words) -> None:
    out.set(words[0], "bfi.b32", -1, 0, *out.values(words[1:]))


def permute(out: Writer, words: Words) -> None:
    require(not out.instruction.modes)
    out.set(words[0], "prmt.b32", *out.values([words[1], words[3], words[2]]))


def masked_predicates(word: str, mask: str) -> list[tuple[int, str]]:
    """`word` is PR or UPR, which names all predicates."""
    return [(bit, f"{word[:-1]}{bit}") for bit in range(PREDICATES) if int(mask, 16) >> bit & 1]


def predicates_to_register(out: Writer, words: Words) -> None:
    result = out.value(words[2])
    first_bit = 8 * int((out.mode("B1", "B2", "B3") or "B0")[1])
    for bit, predicate in masked_predicates(words[1], words[3]):
        result = out.new("bfi.b32", f"%{predicate}", result, first_bit + bit, 1)
    out.set(words[0], "mov.b32", result)


def register_to_predicates(out: Writer, words: Words) -> None:
    value = out.value(words[1])
    for bit, predicate in masked_predicates(words[0], words[2]):
        out.set(predicate, "shr.u32", value, bit)


LIFTS: dict[str, Lift] = {
    **dict.fromkeys(["MOV", "R2UR", "BMOV"], move),
    **dict.fromkeys(["S2R", "S2UR"], read_special),
    **dict.fromkeys(["SEL", "FSEL"], select),
    **dict.fromkeys(["IMNMX", "FMNMX"], min_or_max),
    "CS2R": clear,
    "LDC": load_constant,
    "IADD3": add_three,
    "IMAD": multiply_add,
    "LEA": shift_add,
    "LOP3": logic,
    "PLOP3": predicate_logic,
    "SHF": funnel_shift,
    "ISETP": compare,
    "IABS": unary("abs.s32"),
    "POPC": unary("popc.b32"),
    "BREV": unary("brev.b32"),
    "FLO": find_leading_one,
    "SGXT": extend_sign,
    "BMSK": bit_mask,
    "PRMT": permute,
    "P2R": predicates_to_register,
    "R2P": register_to_predicates,
}
