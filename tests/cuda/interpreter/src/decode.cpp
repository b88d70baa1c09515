// What all opcodes share: types, state spaces, rounding and control flow. An unknown instruction faults only when it is reached.

#include <cfenv>

#include "opcode.h"

namespace {

void decode_modifiers(Opcode &opcode) {
    Instruction &in = opcode.in;
    for (size_t at = 1; at < opcode.parts.size(); at++) {
        Type type = type_of(opcode.parts[at]);
        if (type.kind) (in.type.kind ? in.source_type : in.type) = type;
    }

    constexpr Space SPACES[] = {SHARED, LOCAL, PARAM, GLOBAL, GLOBAL};
    int space = opcode.which({"shared", "local", "param", "global", "const"});
    if (in.space == GENERIC && space >= 0) in.space = SPACES[space];

    constexpr int ROUNDINGS[] = {FE_TOWARDZERO, FE_DOWNWARD, FE_UPWARD};
    int rounding = opcode.which({"rz", "rm", "rp", "rzi", "rmi", "rpi"});
    if (rounding >= 0) in.rounding = ROUNDINGS[rounding % 3];

    in.flushes = opcode.has("ftz");
    in.saturates = opcode.has("sat");
    bool can_saturate = opcode.name() == "cvt" && in.type.is_float();
    if (opcode.which({"cc", "relu", "NaN", "f16", "f16x2"}) >= 0 || (in.saturates && !can_saturate)) in.run = unsupported;
}

void decode_flow(Opcode &opcode) {
    Instruction &in = opcode.in;
    Word name = opcode.name();
    if (name == "ret" || name == "exit") in.flow = EXIT;
    if (name == "bar" && opcode.has("sync") && in.from_count == 1) {
        in.flow = opcode.has("warp") ? WARP_WIDE : BARRIER;
        opcode.offer("bar", [](Warp &warp, const Instruction &, u32) { warp.sync_time = ++now; });
    }
    if (name != "bar" && opcode.has("sync")) in.flow = WARP_WIDE;
    in.members = in.flow == WARP_WIDE && !opcode.has("aligned") ? in.from_count - 1 : -1;

    bool reads_a_flag = name == "ld" && (opcode.has("acquire") || opcode.has("volatile"));
    if (reads_a_flag || opcode.has("cas")) in.flow = POLL;
}

}  // namespace

Type type_of(Word part) {
    if (part == "pred") return {'p', 1};
    if (part == "bf16") return {'h', 16};
    if (part == "bf16x2") return {'h', 16, 2};
    Word bits = part.substr(1);
    bool has_bits = bits == "8" || bits == "16" || bits == "32" || bits == "64";
    return has_bits && strchr("subf", part[0]) ? Type{part[0], atoi(bits.data())} : Type{};
}

void decode(Instruction &in, const std::vector<Word> &parts) {
    Opcode opcode{in, parts};
    decode_modifiers(opcode);
    decode_flow(opcode);

    offer_accesses(opcode);
    offer_collectives(opcode);
    offer_arithmetic(opcode);
    opcode.offer(opcode.name(), unsupported);
}
