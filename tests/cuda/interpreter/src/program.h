// A parsed kernel: a list of instructions whose operands are rows of 32 lanes.

#pragma once

#include <cstdint>
#include <cstring>
#include <stdexcept>
#include <string>
#include <string_view>
#include <vector>

#include "interpreter.h"

using u8 = uint8_t;
using u16 = uint16_t;
using u32 = uint32_t;
using u64 = uint64_t;
using i64 = int64_t;
using Word = std::string_view;
using Fault = std::runtime_error;

// Static shared variables lie below this address. Dynamic shared memory begins here.
constexpr u32 DYNAMIC_SHARED = 64 << 10;
constexpr int RESULTS_MAX = 4, OPERANDS_MAX = 10;
// The operand that is the constant 0.
constexpr int ZERO = ~0;

enum Space { GENERIC, GLOBAL, SHARED, LOCAL, PARAM };

// What an instruction means to the scheduler. WARP_WIDE waits for the lanes of its mask, and after a POLL other warps get a turn.
enum Flow { PLAIN, BRANCH, EXIT, BARRIER, WARP_WIDE, POLL };

struct Type {
    // PTX's s, u, b or f; p for a predicate, and h for bf16.
    char kind = 0;
    int bits = 0;
    // Numbers in a register.
    int count = 1;

    bool is_float() const { return kind == 'f' || kind == 'h'; }
};

struct Warp;
struct Instruction;
using Run = void (*)(Warp &, const Instruction &, u32 lanes);

// An operand is a register's index, or the complement of a constant's.
struct Instruction {
    Run run = nullptr;
    Flow flow = PLAIN;
    // The predicate that it runs under, if any.
    int guard = -1;
    bool is_negated = false;
    // Of a branch.
    int target = 0;
    // The index in `from` of the mask of lanes that take part, or -1 for the whole warp.
    int members = 0;
    // Chooses among the variants of `run`.
    int mode = 0;
    // For fesetround, or -1 for the nearest.
    int rounding = -1;
    bool flushes = false, saturates = false;
    Space space = GENERIC;
    Type type, source_type;
    int to_count = 0, from_count = 0;
    int to[RESULTS_MAX], from[OPERANDS_MAX];
    // Of its addresses.
    i64 offsets[2] = {};
    Word text;
};

struct Span {
    u32 start, bytes;
};

struct Kernel {
    std::string name;
    std::vector<Instruction> code;
    // Each is repeated for all lanes.
    std::vector<u64> constants = std::vector<u64>(32);
    // The registers that stand for %tid.x and its kind.
    std::vector<std::pair<int, std::string>> specials;
    std::vector<Span> parameters, shared;
    int registers = 0;
    u32 local_bytes = 0, shared_end = 0, threads_max = 1024;
    // Machine code has its static shared variables before the launch's dynamic memory.
    u32 lifted_shared_bytes = 0;
    alignas(256) u8 arguments[8192];
};

// The type that a part of an opcode names. Its kind is 0 if the part is something else.
Type type_of(Word part);

// Chooses `run` and its modes from the parts of an opcode, such as {"ld", "global", "u32"}.
void decode(Instruction &in, const std::vector<Word> &parts);
