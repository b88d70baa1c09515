"""Lifts branches, barriers, and what the lanes of a warp exchange."""

from __future__ import annotations

import struct
from collections.abc import Iterable

from .cubin import INSTRUCTION_BYTES
from .writer import UNUSED, Lift, Value, Words, Writer, is_constant, is_predicate, require

# These order or time other instructions, which all end at once here.
WITHOUT_EFFECT = ["NOP", "YIELD", "MEMBAR", "ERRBAR", "CCTL", "DEPBAR", "LDGDEPBAR", "NANOSLEEP", "LEPC"]
# A register that keeps the result of a barrier's vote until B2R reads it.
BARRIER_RESULT = "%barrier_result"


def guard_with(out: Writer, predicate: Value) -> str:
    """A guard of both this predicate and the instruction's own."""
    own = out.value(out.instruction.guard or "PT")
    return f"@{out.new('and.pred', predicate, own)} "


def guard_of(out: Writer, words: Words) -> str | None:
    """A branch may have a second condition as its first operand."""
    return guard_with(out, out.value(words[0])) if words and is_predicate(words[0]) else None


def active_lanes(out: Writer) -> str:
    return out.new("match.pred", 1, 1)


def shuffle(out: Writer, words: Words) -> None:
    is_inside, result = (UNUSED if is_constant(word) else f"%{word}" for word in words[:2])
    out.emit(f"shfl.{out.instruction.modes[0].lower()}.b32", f"{result}|{is_inside}", *out.values(words[2:]))


def vote(out: Writer, words: Words) -> None:
    require(out.mode("ANY", "ALL"))
    votes = out.new("match.pred", out.value(words[-1]), 1)
    if out.mode("ANY"):
        out.set(words[-2], "setp.ne.u32", votes, 0)
    else:
        out.set(words[-2], "setp.eq.u32", votes, active_lanes(out))
    if len(words) == 3:
        out.set(words[0], "mov.b32", votes)


def match(out: Writer, words: Words) -> None:
    require(out.mode("ANY"))
    value = out.value(words[1], out.integer_type())
    out.set(words[0], "match.b64" if out.mode("U64") else "match.b32", value, value)


def reduce(out: Writer, words: Words) -> None:
    mode = out.mode("SUM", "MIN", "MAX", "OR", "XOR") or "AND"
    operation = "add" if mode == "SUM" else mode.lower()
    out.set(words[0], f"redux.{operation}.{'s32' if out.mode('S32') else 'u32'}", out.value(words[1]))


def note_lanes(out: Writer, words: Words) -> None:
    """BSSY: the lanes that are here meet again at BSYNC, unless they leave with BREAK."""
    out.set(words[0], "mov.b32", active_lanes(out))


def wait_for_lanes(out: Writer, words: Words) -> None:
    out.emit("bar.warp.sync", out.value(words[0]))


def leave_lanes(out: Writer, words: Words) -> None:
    out.emit("leave", f"%{words[-1]}", guard=guard_of(out, words))


def barrier(out: Writer, words: Words) -> None:
    if out.mode("RED"):
        vote_at_barrier(out, words)
        return
    require(out.mode("SYNC") and len(words) == 1)
    out.emit("bar.sync", 0)


def vote_at_barrier(out: Writer, words: Words) -> None:
    """`__syncthreads_or` asks whether any thread has its predicate, and `__syncthreads_and` whether none lacks it."""
    require(out.mode("OR", "AND") and len(words) == 2)
    predicate = out.value(words[1])
    out.emit("cast_vote", UNUSED, predicate if out.mode("OR") else out.new("not.pred", predicate))
    out.emit("bar.sync", 0)
    out.emit("setp.ne.u32" if out.mode("OR") else "setp.eq.u32", BARRIER_RESULT, out.new("count_votes"), 0)


def barrier_result(out: Writer, words: Words) -> None:
    require(out.mode("RESULT") and len(words) == 2 and is_constant(words[0]))
    out.set(words[1], "mov.b32", BARRIER_RESULT)


def branch(out: Writer, words: Words) -> None:
    label = f"L{int(words[-1], 16)}"
    if not out.mode("DIV", "CONV"):
        out.emit("bra", label, guard=guard_of(out, words))
        return
    # These ask whether the lanes of a mask have diverged. After a wait for those lanes, they have not.
    out.emit("bar.warp.sync", out.value(words[-2]) if words[1:] else -1)
    if out.mode("CONV"):
        out.emit("bra", label)


def call(out: Writer, words: Words) -> None:
    """The caller has put the return address in a register."""
    require(out.mode("REL") and len(words) == 1)
    branch(out, words)


def end(out: Writer, words: Words) -> None:
    out.emit("exit", guard=guard_of(out, words))


def jump(out: Writer, address: Value, targets: Iterable[int]) -> None:
    """The interpreter has only direct branches, so each possible target gets one."""
    for target in sorted(targets):
        out.emit("bra", f"L{target}", guard=guard_with(out, out.new("setp.eq.u32", address, target)))
    out.emit("trap")


def return_to_caller(out: Writer, words: Words) -> None:
    calls = [own.address for own in out.code if own.name == "CALL" and "REL" in own.modes]
    jump(out, f"%{words[0].split()[0]}", [address + INSTRUCTION_BYTES for address in calls])


def branch_by_table(out: Writer, words: Words) -> None:
    register, offset = words[0].split()
    table = out.cubin.section(f".nv.constant2.{out.kernel}")
    entries = [entry for (entry,) in struct.iter_unpack("<I", table[: len(table) // 4 * 4])]
    targets = {entry for entry in entries if entry % INSTRUCTION_BYTES == 0 and entry < len(out.raw)}
    base = out.instruction.address + INSTRUCTION_BYTES + int(offset, 16)
    jump(out, out.new("add.s32", f"%{register}", base), targets)


LIFTS: dict[str, Lift] = {
    **dict.fromkeys(WITHOUT_EFFECT, lambda out, words: None),
    **dict.fromkeys(["VOTE", "VOTEU"], vote),
    **dict.fromkeys(["BSYNC", "WARPSYNC"], wait_for_lanes),
    "SHFL": shuffle,
    "MATCH": match,
    "REDUX": reduce,
    "BSSY": note_lanes,
    "BREAK": leave_lanes,
    "BAR": barrier,
    "B2R": barrier_result,
    "BRA": branch,
    "CALL": call,
    "EXIT": end,
    "RET": return_to_caller,
    **dict.fromkeys(["BRX", "BRXU"], branch_by_table),
}
