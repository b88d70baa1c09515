// Attention of each token over its own list of entries, which all its heads share. Entries are read in their pages.
//
// A block takes 16 heads of a token and a part of its entries, 32 at a time, with an online softmax. Each warp scores eight of them,
// and then sums its own elements of all their values. The macros KEY_DIM and VALUE_DIM are the lengths of a key, which begins its
// entry, and of a value, which may overlap it.

constexpr int TILE = 32;
constexpr int KEY_CHUNKS = (KEY_DIM + 31) / 32;
// Runs of 64 elements of a value that each warp sums.
constexpr int VALUE_RUNS = (VALUE_DIM + 64 * WARPS - 1) / (64 * WARPS);
// Numbers that a part leaves for each head: the weighted sum of values, the largest score, the sum of weights.
constexpr int LEFT = VALUE_DIM + 2;

// `queries`: [tokens][heads][KEY_DIM], times the softmax's scale. `sinks`, [heads] or null: a score without a value.
// The grid is (tokens * runs of 16 heads, parts). With one part the result goes to `out`, [tokens][heads][VALUE_DIM], and otherwise to
// `parts`, [tokens][heads][parts][LEFT].
extern "C" __global__ void __launch_bounds__(THREADS) sparse_attend(Seen seen, Tokens tokens, const ELEMENT *queries, u32 heads,
                                                                    u32 value_first, const float *sinks, float *parts, ELEMENT *out) {
    __shared__ const Cached *entries[TILE];
    __shared__ float scores[16][TILE + 1];
    int warp = threadIdx.x / 32, quad = threadIdx.x % 32 / 4, lane = threadIdx.x % 4;
    u32 head_runs = (heads + 15) / 16, token = blockIdx.x / head_runs, first_head = blockIdx.x % head_runs * 16 + quad;
    Reach reach(seen, tokens, token);
    u32 each = ((reach.count + TILE - 1) / TILE + gridDim.y - 1) / gridDim.y * TILE;
    u32 begin = blockIdx.y * each, end = min(reach.count, begin + each);

    // A lane has two heads, eight apart.
    const ELEMENT *query[2];
    float largest[2], total[2], sum[VALUE_RUNS][8][4] = {};
#pragma unroll
    for (int h = 0; h < 2; h++) {
        u32 head = first_head + 8 * h;
        bool has_sink = sinks && head < heads && blockIdx.y == 0;
        query[h] = head < heads ? queries + ((u64)token * heads + head) * KEY_DIM : nullptr;
        largest[h] = has_sink ? fmaxf(sinks[head], NOTHING) : NOTHING;
        total[h] = has_sink && lane == 0 ? 1.0f : 0.0f;
    }

    for (u32 first = begin; first < end; first += TILE) {
        __syncthreads();
        if (threadIdx.x < TILE) entries[threadIdx.x] = first + threadIdx.x < end ? reach.entry(seen, first + threadIdx.x) : nullptr;
        __syncthreads();
        const Cached *key = entries[8 * warp + quad];
        float score[4] = {};
#pragma unroll 6
        for (int c = 0; c < KEY_CHUNKS; c++) {
            int at = 32 * c + 8 * lane;
            multiply(score, load_eight(query[0], at, KEY_DIM), load_eight(query[1], at, KEY_DIM), load_eight(key, at, KEY_DIM));
        }
#pragma unroll
        for (int i = 0; i < 4; i++) scores[quad + 8 * (i / 2)][8 * warp + 2 * lane + i % 2] = score[i];
        __syncthreads();

        Eight weights[2];
        float shrink[2];
#pragma unroll
        for (int h = 0; h < 2; h++) {
            float own[8], now = largest[h];
#pragma unroll
            for (int i = 0; i < 8; i++) {
                own[i] = entries[8 * lane + i] ? scores[quad + 8 * h][8 * lane + i] : NOTHING;
                now = fmaxf(now, own[i]);
            }
            now = fmaxf(now, __shfl_xor_sync(0xffffffffu, now, 1));
            now = fmaxf(now, __shfl_xor_sync(0xffffffffu, now, 2));
            shrink[h] = __expf(largest[h] - now);
            largest[h] = now;
            total[h] *= shrink[h];
#pragma unroll
            for (int i = 0; i < 8; i++) {
                ELEMENT weight;
                put(&weight, entries[8 * lane + i] ? __expf(own[i] - now) : 0.0f);
                own[i] = number(weight);
                total[h] += own[i];
            }
            weights[h] = packed(own);
        }

        // A lane loads eight elements of eight values. Element j of each is its share of a column of matmul j.
#pragma unroll
        for (int run = 0; run < VALUE_RUNS; run++) {
            int run_first = 64 * (run * WARPS + warp);
            if (run_first >= VALUE_DIM) continue;
            Eight values[8];
#pragma unroll
            for (int i = 0; i < 8; i++) {
                const Cached *entry = entries[8 * lane + i];
                values[i] = load_eight(entry ? entry + value_first : nullptr, run_first + 8 * quad, VALUE_DIM);
            }
#pragma unroll
            for (int j = 0; j < 8; j++) {
#pragma unroll
                for (int i = 0; i < 4; i++) sum[run][j][i] *= shrink[i / 2];
                multiply(sum[run][j], weights[0], weights[1], column_of(values, j));
            }
        }
    }

#pragma unroll
    for (int h = 0; h < 2; h++) {
        float weight = sum_over<4>(total[h]), inverse = weight == 0.0f ? 0.0f : 1.0f / weight;
        if (!query[h]) continue;
        u64 row = (u64)token * heads + first_head + 8 * h, left = (row * gridDim.y + blockIdx.y) * LEFT;
#pragma unroll
        for (int i = 0; i < 16 * VALUE_RUNS; i++) {
            int at = 64 * (i / 16 * WARPS + warp) + 16 * lane + i % 16;
            float x = sum[i / 16][i % 8][2 * h + i / 8 % 2];
            if (at < VALUE_DIM && gridDim.y == 1) put(out + row * VALUE_DIM + at, x * inverse);
            if (at < VALUE_DIM && gridDim.y > 1) parts[left + at] = x;
        }
        if (gridDim.y > 1 && warp == 0 && lane == 0) {
            parts[left + VALUE_DIM] = largest[h];
            parts[left + VALUE_DIM + 1] = weight;
        }
    }
}

// Joins the `count` parts of a head. One block for each head of each token.
extern "C" __global__ void sparse_merge(const float *parts, u32 count, ELEMENT *out) {
    const float *own = parts + (u64)blockIdx.x * count * LEFT;
    float most = NOTHING, total = 0.0f;
    for (u32 p = 0; p < count; p++) most = fmaxf(most, own[p * LEFT + VALUE_DIM]);
    for (u32 p = 0; p < count; p++) total += own[p * LEFT + VALUE_DIM + 1] * __expf(own[p * LEFT + VALUE_DIM] - most);
    for (int at = threadIdx.x; at < VALUE_DIM; at += blockDim.x) {
        float x = 0.0f;
        for (u32 p = 0; p < count; p++) x += own[p * LEFT + at] * __expf(own[p * LEFT + VALUE_DIM] - most);
        put(out + (u64)blockIdx.x * VALUE_DIM + at, total == 0.0f ? 0.0f : x / total);
    }
}
