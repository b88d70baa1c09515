// Instructions in which each lane computes from its own registers: moves, conversions, comparisons, floats, integers and bits.

#include <cmath>
#include <map>

#include "memory.h"
#include "opcode.h"
#include "values.h"

namespace {

// All lanes are computed, so that the loop is vectorised.
template <class F> void each_lane(Warp &warp, const Instruction &in, u32 lanes, F compute) {
    const u64 *a = warp.row(in.from[0]), *b = warp.row(in.from[1]), *c = warp.row(in.from[2]), *d = warp.row(in.from[3]);
    u64 values[32];
    for (int lane = 0; lane < 32; lane++) values[lane] = compute(a[lane], b[lane], c[lane], d[lane]);

    u32 known = ALL;
    for (int i = 0; i < 4; i++) known &= warp.known_lanes(in.from[i]);
    warp.put(in.to[0], values, lanes, known);
}

// An instruction from an expression of the operands a, b, c and d. It may also use `in`, and its `type`, `flushes` and `mode`.
#define LANE(...)                                                                                                      \
    +[](Warp &warp, const Instruction &in, u32 lanes) {                                                                \
        each_lane(warp, in, lanes, [&in, type = in.type, flushes = in.flushes, mode = in.mode](u64 a, u64 b, u64 c, u64 d) -> u64 { \
            return __VA_ARGS__;                                                                                        \
        });                                                                                                            \
    }
// An operand within such an expression.
#define INT(x) extended(x, type)
#define F32(x) as_f32(x, flushes)
#define REAL(x) as_real(x, type, flushes)

u64 high_half_of_product(u64 a, u64 b, Type type) {
    if (type.kind == 's') return __int128(i64(INT(a))) * i64(INT(b)) >> type.bits;
    return (unsigned __int128)INT(a) * INT(b) >> type.bits;
}

// Lanes that take no part are computed too, so nothing may trap.
u64 quotient(u64 a, u64 b, Type type) {
    if (b == 0) return ~0ull;
    if (type.kind != 's') return a / b;
    return b == ~0ull ? -a : i64(a) / i64(b);
}

u64 bit_field(u64 first, u64 length) {
    first &= 255;
    length &= 255;
    if (first > 63) return 0;
    return (length > 63 ? ~0ull : (1ull << length) - 1) << first;
}

// Each four bits of `selectors` choose a byte, or with their highest bit that byte's sign.
u64 permuted(u64 bytes, u32 selectors) {
    u32 result = 0;
    for (int i = 0; i < 4; i++) {
        u32 selector = selectors >> 4 * i;
        u8 byte = bytes >> 8 * (selector & 7);
        result |= u32(selector & 8 ? (byte >> 7) * 255 : byte) << 8 * i;
    }
    return result;
}

u32 reversed(u32 x) {
    u32 result = 0;
    for (int i = 0; i < 32; i++) result |= (x >> i & 1) << (31 - i);
    return result;
}

// Any function of three bits, by its truth table.
u64 looked_up(u64 a, u64 b, u64 c, u64 table) {
    u64 result = 0;
#pragma GCC unroll 8
    for (int i = 0; i < 8; i++) result |= -(table >> i & 1) & (i & 4 ? a : ~a) & (i & 2 ? b : ~b) & (i & 1 ? c : ~c);
    return result;
}

// The low `bits` of each of `parts`, joined with the first lowest.
u64 joined(std::initializer_list<u64> parts, int bits) {
    u64 result = 0;
    int shift = 0;
    for (u64 part : parts) {
        result |= (part & bit_field(0, bits)) << shift;
        shift += bits;
    }
    return result;
}

u64 fma_bf16_pairs(u64 a, u64 b, u64 c) {
    u64 low = to_bf16(fmaf(as_f32(a << 16), as_f32(b << 16), as_f32(c << 16)));
    u64 high = to_bf16(fmaf(as_f32(a & 0xffff0000), as_f32(b & 0xffff0000), as_f32(c & 0xffff0000)));
    return low | high << 16;
}

enum Relation { LESS = 1, EQUAL = 2, GREATER = 4, UNORDERED = 8 };

template <class T> int relation(T a, T b) { return a < b ? LESS : a == b ? EQUAL : a > b ? GREATER : UNORDERED; }

// To or from a float. With a mode it rounds to a whole number.
[[gnu::noinline]] u64 converted(u64 value, const Instruction &in) {
    Type to = in.type, from = in.source_type;
    if (!from.is_float()) return from.kind == 's' ? rounded(i64(extended(value, from)), in) : rounded(extended(value, from), in);

    double x = as_real(value, from, in.flushes);
    if (in.mode) x = nearbyint(x);
    if (to.is_float()) return rounded(in.saturates ? fmin(fmax(x, 0), 1) : x, in);

    if (x != x) return 0;
    bool is_signed = to.kind == 's';
    long double limit = ldexp(1, to.bits - is_signed);
    long double clamped = std::clamp<long double>(x, is_signed ? -limit : 0, limit - 1);
    return is_signed ? u64(i64(clamped)) : u64(clamped);
}

// The operand that is not selected may be unwritten memory.
void select(Warp &warp, const Instruction &in, u32 lanes) {
    u32 takes_first = warp.true_lanes(in.from[2]);
    u32 known = (warp.known_lanes(in.from[0]) & takes_first) | (warp.known_lanes(in.from[1]) & ~takes_first);
    known &= warp.known_lanes(in.from[2]);
    each_lane(warp, in, lanes, [](u64 a, u64 b, u64 c, u64) { return c & 1 ? a : b; });
    warp.known[in.to[0]] |= known & lanes;
}

void unpack(Warp &warp, const Instruction &in, u32 lanes) {
    u64 values[32];
    for (int i = 0; i < in.to_count; i++) {
        for (int lane = 0; lane < 32; lane++) values[lane] = warp.row(in.from[0])[lane] >> i * in.type.bits / in.to_count;
        warp.put(in.to[i], values, lanes, warp.known_lanes(in.from[0]));
    }
}

void offer_moves(Opcode &opcode) {
    const Instruction &in = opcode.in;
    if (in.to_count > 1) opcode.offer("mov", unpack);
    if (in.from_count == 2) opcode.offer("mov", LANE((a & ((1ull << type.bits / 2) - 1)) | b << type.bits / 2));
    if (in.from_count == 4) opcode.offer("mov", LANE(joined({a, b, c, d}, type.bits / 4)));
    opcode.offer("mov", LANE(a));
    opcode.offer("selp", select);

    if ((in.space == SHARED || in.space == LOCAL) && opcode.has("to")) opcode.offer("cvta", LANE(u32(a)));
    if (in.space == SHARED) opcode.offer("cvta", LANE(u32(a) + SHARED_WINDOW));
    if (in.space == LOCAL) opcode.offer("cvta", LANE(u32(a) + LOCAL_WINDOW));
    opcode.offer("cvta", LANE(a));
}

void offer_conversions(Opcode &opcode) {
    Instruction &in = opcode.in;
    in.mode = opcode.which({"rni", "rzi", "rmi", "rpi"}) >= 0;
    if (!in.type.kind || !in.source_type.kind || (in.type.kind == 'h' && in.rounding >= 0)) return;

    if (in.type.count == 2) opcode.offer("cvt", LANE(to_bf16(F32(a)) << 16 | to_bf16(F32(b))));
    if (!in.type.is_float() && !in.source_type.is_float()) opcode.offer("cvt", LANE(INT(extended(a, in.source_type))));
    opcode.offer("cvt", LANE(converted(a, in)));
}

// The mode has the relations for which the comparison is true.
void offer_comparisons(Opcode &opcode) {
    static const std::map<Word, int> RELATIONS = {
        {"lt", LESS},  {"le", LESS | EQUAL},   {"ltu", LESS | UNORDERED},    {"leu", LESS | EQUAL | UNORDERED},
        {"gt", GREATER}, {"ge", GREATER | EQUAL}, {"gtu", GREATER | UNORDERED}, {"geu", GREATER | EQUAL | UNORDERED},
        {"eq", EQUAL}, {"ne", LESS | GREATER}, {"equ", EQUAL | UNORDERED},   {"neu", LESS | GREATER | UNORDERED},
        {"lo", LESS},  {"ls", LESS | EQUAL},   {"hi", GREATER},              {"hs", GREATER | EQUAL},
        {"nan", UNORDERED}, {"num", LESS | EQUAL | GREATER},
    };
    Instruction &in = opcode.in;
    if (in.from_count != 2 || in.to_count != 1) return;

    in.mode = RELATIONS.at(opcode.parts[1]);
    if (in.type.is_float()) opcode.offer("setp", LANE((relation(REAL(a), REAL(b)) & mode) != 0));
    opcode.offer("setp", LANE((relation(ordered(a, type), ordered(b, type)) & mode) != 0));
}

// These round once, which a computation in f64 would not.
void offer_f32(Opcode &opcode) {
    opcode.offer("add", LANE(from_f32(F32(a) + F32(b), flushes)));
    opcode.offer("sub", LANE(from_f32(F32(a) - F32(b), flushes)));
    opcode.offer("mul", LANE(from_f32(F32(a) * F32(b), flushes)));
    opcode.offer("div", LANE(from_f32(F32(a) / F32(b), flushes)));
    opcode.offer("fma", LANE(from_f32(fmaf(F32(a), F32(b), F32(c)), flushes)));
    opcode.offer("ex2", LANE(from_f32(exp2f(F32(a)), flushes)));
}

// Approximate instructions are exact here.
void offer_floats(Opcode &opcode) {
    opcode.offer("add", LANE(rounded(REAL(a) + REAL(b), in)));
    opcode.offer("sub", LANE(rounded(REAL(a) - REAL(b), in)));
    opcode.offer("mul", LANE(rounded(REAL(a) * REAL(b), in)));
    opcode.offer("div", LANE(rounded(REAL(a) / REAL(b), in)));
    opcode.offer("fma", LANE(rounded(fma(REAL(a), REAL(b), REAL(c)), in)));
    opcode.offer("min", LANE(rounded(fmin(REAL(a), REAL(b)), in)));
    opcode.offer("max", LANE(rounded(fmax(REAL(a), REAL(b)), in)));

    opcode.offer("rcp", LANE(rounded(1 / REAL(a), in)));
    opcode.offer("sqrt", LANE(rounded(sqrt(REAL(a)), in)));
    opcode.offer("rsqrt", LANE(rounded(1 / sqrt(REAL(a)), in)));
    opcode.offer("lg2", LANE(rounded(log2(REAL(a)), in)));
    opcode.offer("tanh", LANE(rounded(tanh(REAL(a)), in)));
    opcode.offer("sin", LANE(rounded(sin(REAL(a)), in)));
    opcode.offer("cos", LANE(rounded(cos(REAL(a)), in)));

    opcode.offer("abs", LANE(a & ~(1ull << (type.bits - 1))));
    opcode.offer("neg", LANE(a ^ 1ull << (type.bits - 1)));
    opcode.offer("copysign", LANE(rounded(copysign(REAL(b), REAL(a)), in)));
}

void offer_integers(Opcode &opcode) {
    if (opcode.has("hi")) {
        opcode.offer("mul", LANE(high_half_of_product(a, b, type)));
        opcode.offer("mad", LANE(high_half_of_product(a, b, type) + c));
    }
    opcode.offer("add", LANE(a + b));
    opcode.offer("sub", LANE(a - b));
    opcode.offer("mul", LANE(INT(a) * INT(b)));
    opcode.offer("mad", LANE(INT(a) * INT(b) + c));
    opcode.offer("div", LANE(quotient(INT(a), INT(b), type)));
    opcode.offer("rem", LANE(a - quotient(INT(a), INT(b), type) * b));
    opcode.offer("neg", LANE(-a));
    opcode.offer("abs", LANE(i64(INT(a)) < 0 ? -a : a));
    opcode.offer("min", LANE(ordered(a, type) < ordered(b, type) ? a : b));
    opcode.offer("max", LANE(ordered(a, type) > ordered(b, type) ? a : b));
}

void offer_bits(Opcode &opcode) {
    Type own = opcode.in.type;
    opcode.offer("and", LANE(a & b));
    opcode.offer("or", LANE(a | b));
    opcode.offer("xor", LANE(a ^ b));
    opcode.offer("not", LANE(~a));
    opcode.offer("lop3", LANE(looked_up(a, b, c, d)));

    opcode.offer("shl", LANE(u32(b) > 63 ? 0 : a << u32(b)));
    if (own.kind == 's') opcode.offer("shr", LANE(i64(INT(a)) >> std::min(u32(b), 63u)));
    opcode.offer("shr", LANE(u32(b) > 63 ? 0 : INT(a) >> u32(b)));
    if (opcode.has("wrap") && opcode.has("l")) opcode.offer("shf", LANE((u32(a) | b << 32) << (c & 31) >> 32));
    if (opcode.has("wrap")) opcode.offer("shf", LANE((u32(a) | b << 32) >> (c & 31)));

    opcode.offer("bfi", LANE((b & ~bit_field(c, d)) | (a << (c & 63) & bit_field(c, d))));
    if (own.kind == 'u') opcode.offer("bfe", LANE((INT(a) & bit_field(b, c)) >> (b & 63)));
    if (opcode.parts.size() == 2) opcode.offer("prmt", LANE(permuted(u32(a) | b << 32, c)));
    if (own.bits == 32) opcode.offer("brev", LANE(reversed(a)));
    opcode.offer("popc", LANE(__builtin_popcountll(INT(a))));
    opcode.offer("clz", LANE(INT(a) ? __builtin_clzll(INT(a)) - (64 - type.bits) : type.bits));
}

}  // namespace

void offer_arithmetic(Opcode &opcode) {
    Type own = opcode.in.type;
    offer_moves(opcode);
    if (opcode.name() == "cvt") offer_conversions(opcode);
    if (opcode.name() == "setp") offer_comparisons(opcode);

    if (own.count == 2) {
        opcode.offer("fma", LANE(fma_bf16_pairs(a, b, c)));
    } else if (own.is_float()) {
        if (own.bits == 32) offer_f32(opcode);
        offer_floats(opcode);
    } else {
        offer_integers(opcode);
        offer_bits(opcode);
    }
}
