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

// What comes before that iteration. `logits`: [count][2 + side][side]. Row 0 becomes the weights of the streams in a sublayer's input
// and row 1 those of its output, in place. The softmax of each other row goes to `matrices`. One thread for each row.
extern "C" __global__ void stream_weights(float *logits, u32 count, u32 side, float eps, float *matrices) {
    u32 index = blockIdx.x * blockDim.x + threadIdx.x, token = index / (2 + side), row = index % (2 + side);
    if (token >= count) return;
    float *own = logits + (u64)index * side;
    if (row < 2) {
        for (u32 at = 0; at < side; at++) {
            float sigmoid = 1.0f / (1.0f + expf(-own[at]));
            own[at] = row == 0 ? sigmoid + eps : 2.0f * sigmoid;
        }
        return;
    }
    float largest = own[0], total = 0.0f;
    for (u32 at = 1; at < side; at++) largest = fmaxf(largest, own[at]);
    for (u32 at = 0; at < side; at++) total += expf(own[at] - largest);
    for (u32 at = 0; at < side; at++) matrices[((u64)token * side + row - 2) * side + at] = expf(own[at] - largest) / total + eps;
}
