// Reads and writes the 64 bits of a register as PTX's types.

#pragma once

#include <bit>

#include "program.h"

// The integer of this type, with its sign.
inline u64 extended(u64 x, Type type) {
    int rest = 64 - type.bits;
    return type.kind == 's' ? u64(i64(x << rest) >> rest) : x << rest >> rest;
}

// An unsigned number that compares as the integer of this type does.
inline u64 ordered(u64 x, Type type) { return x << (64 - type.bits) ^ u64(type.kind == 's') << 63; }

// With `flushes`, a subnormal f32 becomes a zero of its sign.
inline u32 flushed(u32 x, bool flushes) { return flushes && !(x & 0x7f800000) ? x & 0x80000000 : x; }

inline float as_f32(u64 x, bool flushes = false) { return std::bit_cast<float>(flushed(x, flushes)); }

inline u64 from_f32(float x, bool flushes = false) { return x != x ? 0x7fffffff : flushed(std::bit_cast<u32>(x), flushes); }

inline u64 to_bf16(float x) {
    u32 bits = std::bit_cast<u32>(x);
    return x != x ? 0x7fff : (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

// A float of any type.
inline double as_real(u64 x, Type type, bool flushes) {
    return type.bits == 64 ? std::bit_cast<double>(x) : as_f32(type.kind == 'h' ? x << 16 : x, flushes);
}

// As the float type of an instruction's result.
template <class T> u64 rounded(T x, const Instruction &in) {
    if (in.type.bits == 64) return std::bit_cast<u64>(double(x));
    return in.type.kind == 'h' ? to_bf16(x) : from_f32(x, in.flushes);
}

// The modes of atomics and of reductions.
enum Combination { ADD, COMPARE_AND_SWAP, EXCHANGE, MIN, MAX, AND, OR, XOR, INCREMENT };
inline const std::initializer_list<Word> COMBINATIONS = {"add", "cas", "exch", "min", "max", "and", "or", "xor", "inc"};

inline u64 combined(const Instruction &in, u64 old, u64 a, u64 b) {
    Type type = in.type;
    switch (in.mode) {
    case ADD: return type.kind == 'f' ? rounded(as_real(old, type, false) + as_real(a, type, false), in) : old + a;
    case COMPARE_AND_SWAP: return extended(old, type) == extended(a, type) ? b : old;
    case EXCHANGE: return a;
    case MIN: return ordered(old, type) < ordered(a, type) ? old : a;
    case MAX: return ordered(old, type) < ordered(a, type) ? a : old;
    case AND: return old & a;
    case OR: return old | a;
    case XOR: return old ^ a;
    default: return extended(old, type) >= extended(a, type) ? 0 : old + 1;
    }
}
