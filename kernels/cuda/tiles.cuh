// A warp's matmul of 16 x 32 by 32 x 8 numbers, on tensor cores for bf16 (PTX ISA, "Matrix Fragments for mma.m16n8k16").
//
// Four neighbouring lanes are a quad. Quad `q` has rows `q` and `q + 8` of the left side and column `q` of the right, and each of its
// lanes has eight neighbouring numbers of those. The instruction orders the inner dimension differently, but alike on both sides,
// which changes no sum. So an operand is one load from its place in memory.
//
// Macros: ELEMENT_BYTES, and ALIGNED, which is 1 if all vectors are whole runs of eight numbers at aligned addresses.

constexpr int EIGHT_WORDS = 2 * ELEMENT_BYTES;

// Eight numbers of type ELEMENT.
struct __align__(16) Eight {
    u32 word[EIGHT_WORDS];
};

// From numbers that ELEMENT holds exactly.
__device__ __forceinline__ Eight packed(const float (&x)[8]) {
    Eight eight;
#pragma unroll
    for (int i = 0; i < EIGHT_WORDS; i++) {
#if ELEMENT_BYTES == 2
        eight.word[i] = __float_as_uint(x[2 * i]) >> 16 | (__float_as_uint(x[2 * i + 1]) & 0xffff0000u);
#else
        eight.word[i] = __float_as_uint(x[i]);
#endif
    }
    return eight;
}

// Number `j` of each of `rows`.
__device__ __forceinline__ Eight column_of(const Eight (&rows)[8], int j) {
    Eight eight;
#pragma unroll
    for (int i = 0; i < EIGHT_WORDS; i++) {
#if ELEMENT_BYTES == 2
        u32 even = rows[2 * i].word[j / 2], odd = rows[2 * i + 1].word[j / 2];
        eight.word[i] = j % 2 ? even >> 16 | (odd & 0xffff0000u) : (even & 0xffffu) | odd << 16;
#else
        eight.word[i] = rows[i].word[j];
#endif
    }
    return eight;
}

// Numbers `at` to `at + 8` of a vector of `dim`. Those beyond it, and all of a null vector, are zero.
template <class T> __device__ __forceinline__ Eight load_eight(const T *vector, int at, int dim) {
    if (!vector || at >= dim) return Eight{};
    float x[8];
    if constexpr (!ALIGNED) {
#pragma unroll
        for (int i = 0; i < 8; i++) x[i] = at + i < dim ? number(vector[at + i]) : 0.0f;
    } else if constexpr (sizeof(T) == 1) {
        u64 codes = *(const u64 *)(vector + at);
#pragma unroll
        for (int i = 0; i < 8; i++) x[i] = from_fp8((u32)(codes >> 8 * i));
    } else {
        return *(const Eight *)(vector + at);
    }
    return packed(x);
}

// Adds the product to `sum`. Lane `l` of a quad has columns `2 l` and `2 l + 1` of the upper row, then those of the lower.
// All lanes of the warp must call it.
__device__ __forceinline__ void multiply(float (&sum)[4], const Eight &upper, const Eight &lower, const Eight &column) {
#if ELEMENT_BYTES == 2 && __CUDA_ARCH__ >= 800
#pragma unroll
    for (int i = 0; i < 4; i += 2) {
        asm volatile("mma.sync.aligned.m16n8k16.row.col.f32.bf16.bf16.f32 {%0,%1,%2,%3}, {%4,%5,%6,%7}, {%8,%9}, {%0,%1,%2,%3};"
                     : "+f"(sum[0]), "+f"(sum[1]), "+f"(sum[2]), "+f"(sum[3])
                     : "r"(upper.word[i]), "r"(lower.word[i]), "r"(upper.word[i + 1]), "r"(lower.word[i + 1]), "r"(column.word[i]),
                       "r"(column.word[i + 1]));
    }
#else
    // Eight vectors each of upper rows, lower rows and columns.
    __shared__ float of_warps[WARPS][3][8 * 32];
    auto &sides = of_warps[threadIdx.x / 32];
    int lane = threadIdx.x % 32;
    auto share = [&](int side, const Eight &eight) {
#pragma unroll
        for (int i = 0; i < 8; i++) {
            u32 word = eight.word[i * EIGHT_WORDS / 8];
            sides[side][8 * lane + i] = __uint_as_float(ELEMENT_BYTES == 4 ? word : i % 2 ? word & 0xffff0000u : word << 16);
        }
    };
    __syncwarp();
    share(0, upper);
    share(1, lower);
    share(2, column);
    __syncwarp();
    const float *rows = sides[0] + lane / 4 * 32, *lower_rows = sides[1] + lane / 4 * 32, *columns = sides[2] + lane % 4 * 64;
    float own[4] = {};
#pragma unroll 1
    for (int i = 0; i < 32; i++) {
        own[0] += rows[i] * columns[i];
        own[1] += rows[i] * columns[32 + i];
        own[2] += lower_rows[i] * columns[i];
        own[3] += lower_rows[i] * columns[32 + i];
    }
#pragma unroll
    for (int i = 0; i < 4; i++) sum[i] += own[i];
#endif
}
