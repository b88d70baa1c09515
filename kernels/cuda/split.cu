// A layer's product into queries and cells: queries and keys are normed where the model does that, and turned by their positions; the new
// keys and values go into the device's pool. With LibTorch's operations this takes a dozen launches for each layer.
//
// `from`: [tokens][HEADS + 2 * KV_HEADS][HEAD_DIM]. `norms`: weights of the RMS norms of queries and of keys, [2][HEAD_DIM], or null.
// `cosines`, `sines`: [tokens][HEAD_DIM / 2] each, or null. `places`: as `scatter` takes them. `queries`: [tokens][HEADS][HEAD_DIM].
// A warp takes a head of a token at a time.

constexpr int SPLIT_HEADS = HEADS + 2 * KV_HEADS, HALF = HEAD_DIM / 2;

extern "C" __global__ void split(const ELEMENT *from, const float *norms, float eps, const float *cosines, const float *sines,
                                 const u32 *places, u32 tokens, u8 *cells, u64 slot_bytes, ELEMENT *queries) {
    int lane = threadIdx.x % 32;
    u64 count = (u64)tokens * SPLIT_HEADS;
    for (u64 at = (blockIdx.x * (u64)blockDim.x + threadIdx.x) / 32; at < count; at += (u64)gridDim.x * blockDim.x / 32) {
        u32 token = at / SPLIT_HEADS, head = at % SPLIT_HEADS, place = places[token];
        bool query = head < HEADS, value = head >= HEADS + KV_HEADS;
        const ELEMENT *source = from + at * HEAD_DIM;
        Cached *cached = (Cached *)(cells + run_at(slot_bytes, place / BLOCK_TOKENS, query ? 0 : head - HEADS, place % BLOCK_TOKENS));
        const float *norm = norms && !value ? norms + (query ? 0 : HEAD_DIM) : nullptr;
        float scale = 1.0f;
        if (norm) {
            float squares = 0.0f;
            for (int i = lane; i < HEAD_DIM; i += 32) squares += number(source[i]) * number(source[i]);
            scale = rsqrtf(sum_over<32>(squares) / HEAD_DIM + eps);
        }
        auto normed = [=](int i) { return norm ? number(source[i]) * scale * norm[i] : number(source[i]); };
        for (int i = lane; i < HEAD_DIM; i += 32) {
            float x = normed(i);
            if (cosines && !value) {
                u64 angle = (u64)token * HALF + i % HALF;
                float other = i < HALF ? -normed(i + HALF) : normed(i - HALF);
                x = x * cosines[angle] + other * sines[angle];
            }
            // Rounded to the activations' type first, as what `scatter` gets is.
            ELEMENT rounded;
            put(&rounded, x);
            if (query) queries[((u64)token * HEADS + head) * HEAD_DIM + i] = rounded;
            else put(cached + i, number(rounded));
        }
    }
}
