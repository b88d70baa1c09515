// What all kernels share: the number types. The macro ELEMENT, Bf16 or float, is the type of activations, weights and KV.
//
// No header of CUDA's is needed: NVRTC finds none on most machines.

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned int u32;
typedef unsigned long long u64;

// The upper half of a float.
struct Bf16 {
    u16 bits;
};

// Sixteen bytes, loaded by one instruction.
struct __align__(16) Vector {
    u32 word[4];
};

__device__ __forceinline__ float number(float x) { return x; }
__device__ __forceinline__ float number(Bf16 x) { return __uint_as_float((u32)x.bits << 16); }

// To the nearest, ties to even; what is not a number stays none.
__device__ __forceinline__ void put(float *to, float x) { *to = x; }
__device__ __forceinline__ void put(Bf16 *to, float x) {
    u32 bits = __float_as_uint(x);
    bool nan = (bits & 0x7fffffffu) > 0x7f800000u;
    to->bits = (u16)(nan ? (bits >> 16) | 0x40u : (bits + 0x7fffu + ((bits >> 16) & 1u)) >> 16);
}

// The sum over neighbouring lanes, LANES of them, on each.
template <int LANES> __device__ __forceinline__ float sum_over(float x) {
#pragma unroll
    for (int step = LANES / 2; step > 0; step /= 2) x += __shfl_xor_sync(0xffffffffu, x, step);
    return x;
}

// The numbers of a vector.
constexpr int NUMBERS = 16 / sizeof(ELEMENT);

__device__ __forceinline__ void numbers(Vector v, float (&out)[4]) {
#pragma unroll
    for (int i = 0; i < 4; i++) out[i] = __uint_as_float(v.word[i]);
}
__device__ __forceinline__ void numbers(Vector v, float (&out)[8]) {
#pragma unroll
    for (int i = 0; i < 4; i++) {
        out[2 * i] = __uint_as_float(v.word[i] << 16);
        out[2 * i + 1] = __uint_as_float(v.word[i] & 0xffff0000u);
    }
}
