// FP8 (E4M3, OCP 8-bit Floating Point 1.0) by bit operations, which every GPU has. Subnormal floats must not be flushed to zero.

constexpr float FP8_MAX = 448.0f;
// 2^120: the two exponent biases differ by 120.
constexpr u32 FP8_REBIAS = 0x7b800000u;

// Reads the low byte. The code of NaN gives 480.
__device__ __forceinline__ float from_fp8(u32 code) {
    return __uint_as_float((code & 0x7fu) << 20 | (code & 0x80u) << 24) * __uint_as_float(FP8_REBIAS);
}

// To the nearest, ties to even. Larger numbers saturate, and NaN stays NaN.
__device__ __forceinline__ u8 to_fp8(float x) {
    if (x != x) return 0x7f;
    u32 bits = __float_as_uint(fminf(fabsf(x), FP8_MAX) * (1.0f / __uint_as_float(FP8_REBIAS)));
    return (u8)((bits + 0x7ffffu + (bits >> 20 & 1u)) >> 20 | (__float_as_uint(x) >> 24 & 0x80u));
}
