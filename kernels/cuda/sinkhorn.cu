// Makes square matrices doubly stochastic, in place: Sinkhorn's iteration, as hyper-connections use it. One thread for each matrix.
//
// `matrices`: [count][side][side], whose rows already add up to one. Columns are normalised first and last.

extern "C" __global__ void sinkhorn(float *matrices, u32 count, u32 side, u32 iterations, float eps) {
    u32 index = blockIdx.x * blockDim.x + threadIdx.x;
    if (index >= count) return;
    float *matrix = matrices + (u64)index * side * side;
    for (u32 pass = 1; pass < 2 * iterations; pass++) {
        u32 along = pass % 2 ? side : 1, across = pass % 2 ? 1 : side;
        for (u32 line = 0; line < side; line++) {
            float sum = 0.0f;
            for (u32 at = 0; at < side; at++) sum += matrix[line * across + at * along];
            for (u32 at = 0; at < side; at++) matrix[line * across + at * along] /= sum + eps;
        }
    }
}
