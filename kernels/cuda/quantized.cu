// Kernels over weights that stay quantised: a matmul for few rows, dequantisation for LibTorch's matmul, and FP8 activations for
// `_scaled_mm`. Each reads eight neighbouring weights at a time, so a row has a multiple of eight.

// As `PackedFormat::number` in quantized.rs. That enum also describes the bytes.
enum Format { FP8, INT4, MXFP4, NVFP4, Q8_0, Q4_0, Q4_1, Q5_0, Q5_1, Q4_K, Q5_K, Q6_K, IQ4_NL, IQ4_XS, LUT4 };
#define FOR_FORMAT(format, call) \
    switch (format) { \
    case FP8: return call(FP8); \
    case INT4: return call(INT4); \
    case MXFP4: return call(MXFP4); \
    case NVFP4: return call(NVFP4); \
    case Q8_0: return call(Q8_0); \
    case Q4_0: return call(Q4_0); \
    case Q4_1: return call(Q4_1); \
    case Q5_0: return call(Q5_0); \
    case Q5_1: return call(Q5_1); \
    case Q4_K: return call(Q4_K); \
    case Q5_K: return call(Q5_K); \
    case Q6_K: return call(Q6_K); \
    case IQ4_NL: return call(IQ4_NL); \
    case IQ4_XS: return call(IQ4_XS); \
    case LUT4: return call(LUT4); \
    }

// One matrix of `outputs` rows, or those of several experts one after another. `groups` has the group of each column for each
// matrix; where it is null, a group is `group_columns` neighbours, a multiple of eight.
struct Packed {
    const u8 *codes, *scales;
    const u16 *groups;
    u32 format, outputs, columns, code_bytes, scale_bytes, group_columns;
};

struct PackedRow {
    const u8 *codes, *scales;
    const u16 *groups;
    u32 group_columns;
};

// Rows of activations that share one dequantisation of a weight.
constexpr int TILE = 8;

__device__ __forceinline__ PackedRow row_of(const Packed &m, u64 matrix, u32 output) {
    u64 row = matrix * m.outputs + output;
    return {m.codes + row * m.code_bytes, m.scales + row * m.scale_bytes, m.groups ? m.groups + matrix * m.columns : nullptr, m.group_columns};
}

// E2M1 in the low nibble.
__device__ __forceinline__ float from_fp4(u32 code) {
    return __uint_as_float((code & 7u) << 22 | (code & 8u) << 28) * __uint_as_float(0x7e800000u);
}

__device__ __forceinline__ float half_at(const u8 *at) {
    u32 bits = *(const u16 *)at, sign = (bits & 0x8000u) << 16, rest = (bits & 0x7fffu) << 13;
    return (bits & 0x7c00u) == 0x7c00u ? __uint_as_float(sign | rest | 0x7f800000u) : __uint_as_float(sign | rest) * __uint_as_float(0x77800000u);
}

// GGUF's blocks are aligned to two bytes only.
__device__ __forceinline__ u64 eight_bytes(const u8 *at) {
    const u16 *pairs = (const u16 *)at;
    return (pairs[0] | (u32)pairs[1] << 16) | (u64)(pairs[2] | (u32)pairs[3] << 16) << 32;
}

struct Scale {
    float scale, zero;
};

template <int F> __device__ __forceinline__ Scale scale_of(const u8 *scales, u32 group) {
    if (F == MXFP4) return {__uint_as_float(max((u32)scales[group] << 23, 1u << 22)), 0.0f};
    if (F == NVFP4) return {from_fp8(scales[4 + group]) * *(const float *)scales, 0.0f};
    u32 word = ((const u32 *)scales)[group];
    if (F == FP8) return {__uint_as_float(word), 0.0f};
    return {__uint_as_float(word & ~15u), (float)(word & 15u)};
}

template <int F> __device__ __forceinline__ void eight_grouped(const PackedRow &row, u32 column, float (&w)[8]) {
    u64 codes = F == FP8 ? ((const u64 *)row.codes)[column / 8] : ((const u32 *)row.codes)[column / 8];
    Scale s = scale_of<F>(row.scales, row.groups ? row.groups[column] : column / row.group_columns);
#pragma unroll
    for (int i = 0; i < 8; i++) {
        if (row.groups && i > 0) s = scale_of<F>(row.scales, row.groups[column + i]);
        u32 code = (u32)(codes >> (F == FP8 ? 8 : 4) * i);
        w[i] = (F == FP8 ? from_fp8(code) : F == INT4 ? (float)(code & 15u) - s.zero : from_fp4(code)) * s.scale;
    }
}

// Blocks of 32 weights: a scale, perhaps a minimum, perhaps fifth bits, then the codes.
template <int F> __device__ __forceinline__ void eight_of_32(const u8 *codes, u32 column, float (&w)[8]) {
    constexpr bool HAS_MIN = F == Q4_1 || F == Q5_1, FIVE = F == Q5_0 || F == Q5_1;
    constexpr u32 HEAD = 2 + (HAS_MIN ? 2 : 0) + (FIVE ? 4 : 0);
    const u8 *block = codes + column / 32 * (HEAD + (F == Q8_0 ? 32 : 16));
    u32 at = column % 32, fifth = FIVE ? block[HEAD - 4 + at / 8] : 0;
    float scale = half_at(block), least = HAS_MIN ? half_at(block + 2) : 0.0f;
    u64 bytes = F == Q8_0 ? eight_bytes(block + HEAD + at) : eight_bytes(block + HEAD + at % 16) >> 4 * (at / 16);
#pragma unroll
    for (int i = 0; i < 8; i++) {
        u32 byte = (u32)(bytes >> 8 * i);
        int code = F == Q8_0 ? (int)(signed char)byte : (int)((byte & 15u) | (fifth >> i & 1u) << 4) - (HAS_MIN ? 0 : FIVE ? 16 : 8);
        w[i] = (float)code * scale + least;
    }
}

// Q4_K and Q5_K: eight runs of 32 weights, each with a scale and a minimum of six bits.
template <int F> __device__ __forceinline__ void eight_of_256(const u8 *codes, u32 column, float (&w)[8]) {
    const u8 *block = codes + column / 256 * (F == Q4_K ? 144 : 176), *six = block + 4;
    u32 run = column % 256 / 32, at = column % 32;
    u32 scale_code = run < 4 ? six[run] & 63u : (six[run + 4] & 15u) | (six[run - 4] >> 6) << 4;
    u32 least_code = run < 4 ? six[run + 4] & 63u : (six[run + 4] >> 4) | (six[run] >> 6) << 4;
    float scale = half_at(block) * (float)scale_code, least = half_at(block + 2) * (float)least_code;
    u64 low = *(const u64 *)(block + (F == Q4_K ? 16 : 48) + 32 * (run / 2) + at) >> 4 * (run % 2);
    u64 fifth = F == Q5_K ? *(const u64 *)(block + 16 + at) >> run : 0;
#pragma unroll
    for (int i = 0; i < 8; i++) w[i] = scale * (float)(((u32)(low >> 8 * i) & 15u) | ((u32)(fifth >> 8 * i) & 1u) << 4) - least;
}

__device__ __forceinline__ void eight_q6(const u8 *codes, u32 column, float (&w)[8]) {
    const u8 *block = codes + column / 256 * 210;
    u32 half = column % 256 / 128, run = column % 128 / 32, at = column % 32;
    float scale = half_at(block + 208) * (float)(signed char)block[192 + column % 256 / 16];
    u64 low = eight_bytes(block + 64 * half + 32 * (run % 2) + at) >> 4 * (run / 2);
    u64 high = eight_bytes(block + 128 + 32 * half + at) >> 2 * run;
#pragma unroll
    for (int i = 0; i < 8; i++) w[i] = scale * ((float)(((u32)(low >> 8 * i) & 15u) | ((u32)(high >> 8 * i) & 3u) << 4) - 32.0f);
}

// Codes that index a table of 16 signed bytes, which two registers hold. Each run of 32 codes lies as in Q4_0.
template <int F> __device__ __forceinline__ void eight_looked_up(const PackedRow &row, u32 column, float (&w)[8]) {
    u64 first = 0xf6eaddcfbfad9881ull, last = 0x7159453526190d01ull;
    u32 run = column % 256 / 32, at = column % 32;
    float scale, least = 0.0f;
    const u8 *codes;
    if constexpr (F == IQ4_NL) {
        const u8 *block = row.codes + column / 32 * 18;
        scale = half_at(block);
        codes = block + 2;
    } else if constexpr (F == IQ4_XS) {
        const u8 *block = row.codes + column / 256 * 136;
        u32 low = *(const u32 *)(block + 4) >> 4 * run & 15u, high = *(const u16 *)(block + 2) >> 2 * run & 3u;
        scale = half_at(block) * ((float)(low | high << 4) - 32.0f);
        codes = block + 8 + 16 * run;
    } else {
        const u8 *block = row.codes + column / 256 * 168;
        first = ((const u64 *)row.scales)[0];
        last = ((const u64 *)row.scales)[1];
        scale = ((const float *)block)[0] * (float)(signed char)block[8 + column % 256 / 16];
        least = ((const float *)block)[1] * (float)(signed char)block[24 + column % 256 / 16];
        codes = block + 40 + 16 * run;
    }
    u64 bytes = (F == IQ4_NL ? eight_bytes(codes + at % 16) : *(const u64 *)(codes + at % 16)) >> 4 * (at / 16);
#pragma unroll
    for (int i = 0; i < 8; i++) {
        u32 code = (u32)(bytes >> 8 * i);
        w[i] = scale * (float)(signed char)((code & 8u ? last : first) >> 8 * (code & 7u)) + least;
    }
}

template <int F> __device__ __forceinline__ void eight(const PackedRow &row, u32 column, float (&w)[8]) {
    if constexpr (F <= NVFP4) eight_grouped<F>(row, column, w);
    else if constexpr (F <= Q5_1) eight_of_32<F>(row.codes, column, w);
    else if constexpr (F <= Q5_K) eight_of_256<F>(row.codes, column, w);
    else if constexpr (F == Q6_K) eight_q6(row.codes, column, w);
    else eight_looked_up<F>(row, column, w);
}

__device__ __forceinline__ void eight_numbers(const ELEMENT *from, float (&out)[8]) {
#pragma unroll
    for (int v = 0; v < 8 / NUMBERS; v++) {
        float some[NUMBERS];
        numbers(((const Vector *)from)[v], some);
#pragma unroll
        for (int n = 0; n < NUMBERS; n++) out[v * NUMBERS + n] = some[n];
    }
}

// One output of `count` rows, on one warp.
template <int F> __device__ __forceinline__ void dot_rows(const Packed &m, const PackedRow &row, const ELEMENT *x, int count, ELEMENT *out) {
    float sum[TILE] = {};
#pragma unroll 2
    for (u32 column = threadIdx.x % 32 * 8; column < m.columns; column += 32 * 8) {
        float w[8], a[8];
        eight<F>(row, column, w);
#pragma unroll
        for (int r = 0; r < TILE; r++) {
            if (r >= count) break;
            eight_numbers(x + (u64)r * m.columns + column, a);
#pragma unroll
            for (int i = 0; i < 8; i++) sum[r] += a[i] * w[i];
        }
    }
#pragma unroll
    for (int r = 0; r < TILE; r++) {
        if (r >= count) break;
        float total = sum_over<32>(sum[r]);
        if (threadIdx.x % 32 == 0) put(out + (u64)r * m.outputs, total);
    }
}

__device__ __forceinline__ void dot_rows_of_any(const Packed &m, const PackedRow &row, const ELEMENT *x, int count, ELEMENT *out) {
#define DOT_ROWS(F) dot_rows<F>(m, row, x, count, out)
    FOR_FORMAT(m.format, DOT_ROWS)
}

// `x`: [rows][columns]. `out`: [rows][outputs]. `experts`: the matrix of each row, or null for the first. A row of a negative expert,
// which is another rank's, is left unwritten. A warp computes one output of TILE rows, those of one expert at a time.
extern "C" __global__ void packed_matvec(Packed m, const ELEMENT *x, const long long *experts, u32 rows, ELEMENT *out) {
    u64 warp = (blockIdx.x * (u64)blockDim.x + threadIdx.x) / 32;
    u32 tiles = (rows + TILE - 1) / TILE;
    if (warp >= (u64)tiles * m.outputs) return;
    u32 output = warp / tiles, first = warp % tiles * TILE, end = min(rows, first + TILE);
    for (u32 next; first < end; first = next) {
        long long expert = experts ? experts[first] : 0;
        for (next = first + 1; next < end && (!experts || experts[next] == expert);) next++;
        if (expert < 0) continue;
        dot_rows_of_any(m, row_of(m, expert, output), x + (u64)first * m.columns, next - first, out + (u64)first * m.outputs + output);
    }
}

template <int F> __device__ __forceinline__ void unpack_rows(const Packed &m, const long long *chosen, u32 first, u32 rows, ELEMENT *out) {
    u32 units = m.columns / 8;
    for (u64 at = blockIdx.x * (u64)blockDim.x + threadIdx.x; at < (u64)rows * units; at += (u64)gridDim.x * blockDim.x) {
        u32 index = at / units, row = chosen ? (u32)chosen[index] : first + index;
        float w[8];
        eight<F>(row_of(m, row / m.outputs, row % m.outputs), (u32)(at - (u64)index * units) * 8, w);
        struct __align__(16) Eight { ELEMENT number[8]; } rounded;
#pragma unroll
        for (int i = 0; i < 8; i++) put(rounded.number + i, w[i]);
        ((Eight *)out)[at] = rounded;
    }
}

// `out`: [rows][columns], of the rows that `chosen` names or, if it is null, of those from `first` on.
extern "C" __global__ void dequantize(Packed m, const long long *chosen, u32 first, u32 rows, ELEMENT *out) {
#define UNPACK_ROWS(F) unpack_rows<F>(m, chosen, first, rows, out)
    FOR_FORMAT(m.format, UNPACK_ROWS)
}

// Activations to FP8, with the scale that takes the largest of each group to FP8_MAX. A group is 128 columns, or the whole row if
// `whole` is set. `codes`: [gridDim.x][columns]. `scales`: [groups][gridDim.x]. A block of 128 threads takes a row; rows from `rows`
// on are padding, and become zeros.
extern "C" __global__ void quantize_fp8(const ELEMENT *x, u32 rows, u32 columns, u32 whole, u8 *codes, float *scales) {
    __shared__ float largest_of[8];
    u32 row = blockIdx.x, step = 128 * 8;
    auto largest_at = [&](u32 column, float(&a)[8]) {
        float largest = 0.0f;
        for (int i = 0; i < 8; i++) a[i] = 0.0f;
        if (row < rows && column < columns) eight_numbers(x + (u64)row * columns + column, a);
        for (int i = 0; i < 8; i++) largest = fmaxf(largest, fabsf(a[i]));
        return largest;
    };
    auto over_16_lanes = [](float largest) {
        for (int lanes = 8; lanes > 0; lanes /= 2) largest = fmaxf(largest, __shfl_xor_sync(0xffffffffu, largest, lanes));
        return largest;
    };
    float a[8], of_row = 0.0f;
    if (whole) {
        for (u32 column = threadIdx.x * 8; column < columns; column += step) of_row = fmaxf(of_row, largest_at(column, a));
        of_row = over_16_lanes(of_row);
        if (threadIdx.x % 16 == 0) largest_of[threadIdx.x / 16] = of_row;
        __syncthreads();
        for (int i = 0; i < 8; i++) of_row = fmaxf(of_row, largest_of[i]);
    }
    for (u32 first = 0; first < columns; first += step) {
        u32 column = first + threadIdx.x * 8;
        float own = largest_at(column, a), scale = fmaxf(whole ? of_row : over_16_lanes(own), 1e-20f) / FP8_MAX;
        if (column >= columns) continue;
        u64 bytes = 0;
        for (int i = 0; i < 8; i++) bytes |= (u64)to_fp8(a[i] / scale) << 8 * i;
        ((u64 *)codes)[((u64)row * columns + column) / 8] = bytes;
        if (whole ? column == 0 : column % 128 == 0) scales[(u64)(column / 128) * gridDim.x + row] = scale;
    }
}
