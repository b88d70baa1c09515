"""Lifts loads, stores, atomics and asynchronous copies."""

from __future__ import annotations

from .writer import SHARED_START, UNUSED, Lift, Value, Words, Writer, braced, is_predicate, registers, require

# For each mode: the type of the access, and its registers.
SIZES = {"U8": ("u8", 1), "S8": ("s8", 1), "U16": ("u16", 1), "S16": ("s16", 1)}
SIZES |= {"64": ("v2.u32", 2), "128": ("v4.u32", 4)}


def space_of(out: Writer) -> str:
    """As a part of an opcode. A generic access has none."""
    return {"G": ".global", "S": ".shared", "L": ".local"}.get(out.instruction.name[-1], "")


def address(out: Writer, word: str, space: str) -> str:
    """Of `[R2.64+0x10]`, `[R2.X4+UR4]` and their like."""
    terms = word[word.rindex("[") + 1 : -1].split("+")
    offset = sum(int(term, 16) for term in terms if "0x" in term) + (SHARED_START if space == ".shared" else 0)
    total: Value | None = None
    for term in terms:
        if "0x" in term:
            continue
        register, _, part = term.partition(".")
        value = out.value(register, "u64" if space in (".global", "") and part != "U32" else "u32")
        if part == "U32":
            value = out.new("cvt.u64.u32", value)
        elif part.startswith("X"):
            value = out.new("mul.lo.u32", value, part[1:])
        total = value if total is None else out.new("add.s64", total, value)
    return f"[{total or 0}+{offset}]"


def load(out: Writer, words: Words) -> None:
    result, place = words
    kind, count = SIZES.get(out.mode(*SIZES), ("u32", 1))
    results = braced(register or UNUSED for register in registers(result, count))
    # A strong load may poll a flag that another block sets.
    volatile = ".volatile" if out.mode("STRONG") else ""
    out.emit(f"ld{space_of(out)}{volatile}.{kind}", results, address(out, place, space_of(out)))


def store(out: Writer, words: Words) -> None:
    place, source = words
    kind, count = SIZES.get(out.mode(*SIZES), ("u32", 1))
    out.emit(f"st{space_of(out)}.{kind}", address(out, place, space_of(out)), braced(registers(source, count)))


def atomic(out: Writer, words: Words) -> None:
    words = [word for word in words if not is_predicate(word)]
    result, place, *rest = ["RZ", *words] if out.instruction.name == "RED" else words
    kind = (out.mode("F32", "F64", "S32", "S64") or ("U64" if out.mode("64") else "U32")).lower()
    # POPC adds 1 for each lane. CAST is a compare-and-swap whose result is its success.
    mode = out.mode("POPC", "CAST", "ADD", "CAS", "EXCH", "MIN", "MAX", "AND", "OR", "XOR", "INC")
    require(mode)
    operands: list[Value] = [1] if mode == "POPC" else out.values(rest, kind)
    operation = {"POPC": "add", "CAST": "cas"}.get(mode, mode.lower())

    old = out.new(f"atom{space_of(out)}.{operation}.{kind}", address(out, place, space_of(out)), *operands)
    if mode == "CAST":
        out.set(result, f"setp.eq.{kind}", old, operands[0])
    else:
        out.set_as(kind, result, "mov.b64", old)


def copy_to_shared(out: Writer, words: Words) -> None:
    """The copy lands at once. Where its predicate is false, it writes zeros."""
    require(not out.mode("ZFILL"))
    size = int(out.mode("64", "128") or 32) // 8
    to, source = address(out, words[0], ".shared"), address(out, words[1], ".global")
    read = out.new("selp.b32", size, 0, out.value(words[2] if words[2:] else "PT"))
    out.emit("cp.async.shared.global", to, source, size, read)
    out.emit("cp.async.wait_all")


def load_matrices(out: Writer, words: Words) -> None:
    results = braced(registers(words[0], int(out.mode("2", "4") or 1)))
    transposed = ".trans" if out.mode("MT88") else ""
    out.emit(f"ldmatrix.sync.aligned.m8n8{transposed}.shared.b16", results, address(out, words[1], ".shared"))


LIFTS: dict[str, Lift] = {
    **dict.fromkeys(["LD", "LDG", "LDS", "LDL"], load),
    **dict.fromkeys(["ST", "STG", "STS", "STL"], store),
    **dict.fromkeys(["ATOM", "ATOMG", "ATOMS", "RED"], atomic),
    "LDGSTS": copy_to_shared,
    "LDSM": load_matrices,
}
