// Multiplies each row by the matrix of its own expert, for decode steps on devices without a grouped matmul. The host need not know
// which experts were chosen.
//
// `x`: [rows][inputs]. `experts`: [rows]. `weights`: [all experts][outputs][inputs]. `out`: [rows][outputs]. `inputs` is whole vectors.
// A warp computes one output. Neighbouring warps take the same output of neighbouring rows: rows are sorted by expert, so those that
// share weights read them at the same time. A row of a negative expert, which is another rank's, is left unwritten.

extern "C" __global__ void expert_matvec(const Vector *x, const long long *experts, const Vector *weights, u32 rows, u32 inputs,
                                         u32 outputs, ELEMENT *out) {
    u64 at = (blockIdx.x * (u64)blockDim.x + threadIdx.x) / 32;
    if (at >= (u64)rows * outputs) return;
    u32 row = at % rows, output = at / rows, vectors = inputs / NUMBERS;
    if (experts[row] < 0) return;
    const Vector *own = x + (u64)row * vectors, *matrix = weights + ((u64)experts[row] * outputs + output) * vectors;
    float sum = 0.0f;
#pragma unroll 4
    for (u32 i = threadIdx.x % 32; i < vectors; i += 32) {
        float a[NUMBERS], b[NUMBERS];
        numbers(own[i], a);
        numbers(matrix[i], b);
#pragma unroll
        for (int n = 0; n < NUMBERS; n++) sum += a[n] * b[n];
    }
    sum = sum_over<32>(sum);
    if (threadIdx.x % 32 == 0) put(out + (u64)row * outputs + output, sum);
}
