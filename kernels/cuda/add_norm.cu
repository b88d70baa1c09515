// The residual add and the norm after it, in one pass over the hidden states. A block of whole warps takes a token.

// The sum over a block, on each of its threads.
__device__ __forceinline__ float sum_over_block(float x) {
    __shared__ float of_warp[32];
    x = sum_over<32>(x);
    __syncthreads();
    if (threadIdx.x % 32 == 0) of_warp[threadIdx.x / 32] = x;
    __syncthreads();
    float sum = 0.0f;
    for (u32 warp = 0; warp < blockDim.x / 32; warp++) sum += of_warp[warp];
    return sum;
}

// `hidden`, [tokens][width], gains `added` or `added_f32` if one is not null, after an RMS norm if `added_weight` is not null.
// The sum is multiplied by the one number at `factor`, if that is not null.
// `normed` gets the RMS norm of the sum, or with `bias` its LayerNorm. `normed_f32`, if not null, gets the same unrounded.
extern "C" __global__ void add_norm(float *hidden, u32 width, const ELEMENT *added, const float *added_f32, const float *added_weight,
                                    float added_eps, const float *weight, const float *bias, float eps, ELEMENT *normed,
                                    float *normed_f32, const float *factor) {
    u64 first = (u64)blockIdx.x * width;
    float *own = hidden + first;
    auto addend = [=](u32 i) { return added ? number(added[first + i]) : added_f32[first + i]; };
    float added_scale = 1.0f, sum = 0.0f, squares = 0.0f;
    if (added_weight) {
        for (u32 i = threadIdx.x; i < width; i += blockDim.x) squares += addend(i) * addend(i);
        added_scale = rsqrtf(sum_over_block(squares) / width + added_eps);
        squares = 0.0f;
    }
    for (u32 i = threadIdx.x; i < width; i += blockDim.x) {
        float x = own[i];
        if (added || added_f32) x += added_weight ? addend(i) * added_scale * added_weight[i] : addend(i);
        if (factor) x *= *factor;
        if (added || added_f32 || factor) own[i] = x;
        sum += x;
        squares += x * x;
    }
    float mean = 0.0f;
    if (bias) {
        mean = sum_over_block(sum) / width;
        squares = 0.0f;
        for (u32 i = threadIdx.x; i < width; i += blockDim.x) squares += (own[i] - mean) * (own[i] - mean);
    }
    float scale = rsqrtf(sum_over_block(squares) / width + eps);
    for (u32 i = threadIdx.x; i < width; i += blockDim.x) {
        float x = (own[i] - mean) * scale * weight[i] + (bias ? bias[i] : 0.0f);
        put(normed + first + i, x);
        if (normed_f32) normed_f32[first + i] = x;
    }
}
