// The small operations of a sparse layer, each of which takes LibTorch six to sixty launches. All have one block for each token.

// Vectors of each token, in f32 or in ELEMENT. Strides are in numbers.
struct Vectors {
    void *first;
    u64 token_stride;
    u32 head_stride, is_float;
};

// What is done to each vector, in this order.
struct Finish {
    // A norm of the first `norm_dim` elements. It is a LayerNorm with `bias`, and else an RMS norm, whose `weight` may be null.
    const float *weight, *bias;
    u32 norm_dim;
    float eps;
    // RoPE on `2 * half` elements from `first` on, at the token's position plus `shift`. With `pairs`, neighbours are rotated
    // together, and else elements `half` apart.
    const float *frequencies;
    u32 half, first, pairs;
    int shift;
    float cosine_scale, sine_scale;
    // A factor.
    double scale;
};

// Finishes `heads` vectors of `dim` numbers for each token, one in each warp at a time. They go to `to`, which may be `from`. With a
// `cache` they go there instead, but only that of each token that completes an entry.
extern "C" __global__ void sparse_finish(Tokens tokens, Finish how, Vectors from, u32 heads, u32 dim, Vectors to, Entries cache) {
    u32 token = blockIdx.x, end = tokens.end(token), lane = threadIdx.x % 32;
    if (cache.cells && end % cache.ratio) return;
    Cached *entry = cache.cells ? cache.at(token, end / cache.ratio - 1) : nullptr;
    float position = (float)(tokens.positions[token] + how.shift), scale = (float)how.scale;
    for (u32 head = threadIdx.x / 32; head < heads; head += blockDim.x / 32) {
        u64 source = token * from.token_stride + head * from.head_stride, target = token * to.token_stride + head * to.head_stride;
        auto read = [&](u32 at) { return from.is_float ? ((const float *)from.first)[source + at] : number(((const ELEMENT *)from.first)[source + at]); };
        auto write = [&](u32 at, float x) {
            ELEMENT rounded;
            put(&rounded, x * scale);
            if (entry) put(entry + at, number(rounded));
            else if (to.is_float) ((float *)to.first)[target + at] = x * scale;
            else ((ELEMENT *)to.first)[target + at] = rounded;
        };
        float mean = 0.0f, inverse = 0.0f;
        if (how.bias) {
            for (u32 at = lane; at < how.norm_dim; at += 32) mean += read(at);
            mean = sum_over<32>(mean) / how.norm_dim;
        }
        if (how.norm_dim) {
            float squares = 0.0f;
            for (u32 at = lane; at < how.norm_dim; at += 32) squares += (read(at) - mean) * (read(at) - mean);
            inverse = rsqrtf(sum_over<32>(squares) / how.norm_dim + how.eps);
        }
        auto normed = [&](u32 at) {
            if (at >= how.norm_dim) return read(at);
            return (read(at) - mean) * inverse * (how.weight ? how.weight[at] : 1.0f) + (how.bias ? how.bias[at] : 0.0f);
        };
        // In place, a lane overwrites what other lanes have read for the norm.
        __syncwarp();
        for (u32 at = lane; at < dim; at += 32) {
            if (at < how.first || at >= how.first + 2 * how.half) write(at, normed(at));
        }
        for (u32 pair = lane; pair < how.half; pair += 32) {
            u32 low = how.first + (how.pairs ? 2 * pair : pair), high = low + (how.pairs ? 1 : how.half);
            float angle = position * how.frequencies[pair], x = normed(low), y = normed(high);
            float cosine = cosf(angle) * how.cosine_scale, sine = sinf(angle) * how.sine_scale;
            write(low, x * cosine - y * sine);
            write(high, y * cosine + x * sine);
        }
    }
}

// `out`, [tokens][dim], gets the pooled inputs of the last `runs` runs for each token that ends a run of `ratio`, and zeros for others.
// An input is [runs][dim] values, one for each place that its run takes in an entry. With `bias`, [runs * ratio][dim], as many gates
// follow, whose softmax weighs the values. Without it all weigh the same.
extern "C" __global__ void sparse_pool(Entries inputs, Tokens tokens, const float *bias, u32 runs, u32 ratio, u32 dim, float *out) {
    u32 token = blockIdx.x, end = tokens.end(token), span = runs * ratio;
    u32 skipped = end % ratio ? span : span - min(span, end);
    for (u32 at = threadIdx.x; at < dim; at += blockDim.x) {
        float largest = NOTHING, total = 0.0f, sum = 0.0f;
        for (u32 place = skipped; place < span; place++) {
            const Cached *value = inputs.at(token, end + place - span) + place / ratio * dim + at;
            float gate = bias ? number(value[runs * dim]) + bias[place * dim + at] : 0.0f;
            float now = fmaxf(largest, gate), shrink = __expf(largest - now), weight = __expf(gate - now);
            largest = now;
            total = total * shrink + weight;
            sum = sum * shrink + weight * number(*value);
        }
        out[(u64)token * dim + at] = skipped < span ? sum / total : 0.0f;
    }
}

// Lists each token's entries as pages of one token, for FlashAttention. All are in the cache `seen.far`, and a page's number is its
// distance from the first in units of `unit_bytes`. `pages`: [tokens][width], filled up with zeros. `counts`: [tokens], those in use.
// `starts`, [tokens + 1], counts up from zero.
extern "C" __global__ void __launch_bounds__(THREADS) sparse_pages(Seen seen, Tokens tokens, u32 unit_bytes, u32 width, int *pages,
                                                                   int *counts, int *starts) {
    __shared__ u32 found[THREADS];
    u32 token = blockIdx.x, own = 0, before = 0, all = 0;
    Reach reach(seen, tokens, token);
    u32 count = min(reach.count, width);
    for (u32 at = threadIdx.x; at < count; at += THREADS) own += reach.entry(seen, at) != nullptr;
    found[threadIdx.x] = own;
    __syncthreads();
    for (u32 thread = 0; thread < THREADS; thread++) {
        if (thread == threadIdx.x) before = all;
        all += found[thread];
    }
    int *table = pages + (u64)token * width;
    for (u32 at = threadIdx.x; at < count; at += THREADS) {
        const u8 *entry = (const u8 *)reach.entry(seen, at);
        if (entry) table[before++] = (int)((u64)(entry - seen.far.cells) / unit_bytes);
    }
    for (u32 at = all + threadIdx.x; at < width; at += THREADS) table[at] = 0;
    if (threadIdx.x == 0) {
        counts[token] = all;
        starts[token + 1] = token + 1;
        if (token == 0) starts[0] = 0;
    }
}
