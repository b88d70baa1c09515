// Samples one token from each row of logits, as the CPU sampler does (millrace_model::sampler): the same random numbers walk the
// tokens in the same order, so the two differ only where rounding moves a boundary.
//
// One block takes one row. Nothing is sorted and no scratch memory is needed: each decision is a sum or a maximum over the block. Every
// thread gets the same result from those, so all threads take the same branches.

constexpr int WARPS = SAMPLE_THREADS / 32;
constexpr u32 NO_TOKEN = 0xffffffffu;

// `SampleRow` in ops.rs.
struct SampleRow {
    u64 seed;
    u32 row, position, top_k;
    float temperature, top_p;
    u32 unused;
};

// `mix` and `uniform` of crates/scheduler/src/sampling.rs.
__device__ __forceinline__ u64 mix(u64 word) {
    word = (word ^ (word >> 30)) * 0xbf58476d1ce4e5b9ull;
    word = (word ^ (word >> 27)) * 0x94d049bb133111ebull;
    return word ^ (word >> 31);
}
__device__ __forceinline__ double uniform(u64 seed, u64 position) {
    constexpr u64 GOLDEN = 0x9e3779b97f4a7c15ull;
    return (double)(mix(mix(seed + GOLDEN) + position * GOLDEN) >> 11) / (double)(1ull << 53);
}

__device__ __forceinline__ float minus_infinity() { return __uint_as_float(0xff800000u); }

// Orders tokens: a larger key is likelier or, of equal logits, the lower id. No key is 0.
__device__ __forceinline__ u64 key_of(float logit, u32 token) {
    u32 bits = __float_as_uint(logit);
    return (u64)(bits >> 31 ? ~bits : bits | 0x80000000u) << 32 | ~token;
}
__device__ __forceinline__ u32 token_of(u64 key) { return ~(u32)key; }

// The sum of each warp, until the next call of `block_sum`.
__shared__ float warp_sums[WARPS];

__device__ double block_sum(float x) {
    x = sum_over<32>(x);
    __syncthreads();
    if (threadIdx.x % 32 == 0) warp_sums[threadIdx.x / 32] = x;
    __syncthreads();
    double sum = 0.0;
    for (int warp = 0; warp < WARPS; warp++) sum += warp_sums[warp];
    return sum;
}

__device__ u64 block_max(u64 x) {
    __shared__ u64 maxima[WARPS];
    for (int step = 16; step > 0; step /= 2) x = max(x, __shfl_xor_sync(0xffffffffu, x, step));
    __syncthreads();
    if (threadIdx.x % 32 == 0) maxima[threadIdx.x / 32] = x;
    __syncthreads();
    for (int warp = 0; warp < WARPS; warp++) x = max(x, maxima[warp]);
    return x;
}

// Each thread's candidates for top-k. A thread that has more reads all its tokens again in every round.
constexpr u32 CANDIDATES_MAX = 4;
__shared__ u32 candidate_tokens[CANDIDATES_MAX][SAMPLE_THREADS];

struct Row {
    const float *logits;
    u32 vocab;
    float largest, inverse_temperature;
    // The largest key among this thread's tokens, which are every SAMPLE_THREADS-th. It lets most threads skip most rounds of top-k.
    u64 own_key;
    u32 candidates;

    __device__ float weight(float logit, float above) const {
        return logit <= above ? 0.0f : expf((logit - largest) * inverse_temperature);
    }

    // The weight of tokens `begin` to `end` whose logits exceed `above`. Each warp takes one contiguous piece; see `warp_sums`.
    __device__ double mass(u32 begin, u32 end, float above) const {
        u32 piece = (end - begin + WARPS - 1) / WARPS, first = begin + threadIdx.x / 32 * piece, last = min(end, first + piece);
        float sum = 0.0f;
#pragma unroll 4
        for (u32 token = first + threadIdx.x % 32; token < last; token += 32) sum += weight(logits[token], above);
        return block_sum(sum);
    }

    // The token at which the running weight, in the order of ids, passes `at`. Follows `mass(0, vocab, above)`.
    __device__ u32 descend(double at, float above) const {
        u32 begin = 0, end = vocab;
        while (true) {
            // If rounding leaves a remainder, the last piece with any weight takes it.
            u32 piece = (end - begin + WARPS - 1) / WARPS, found = 0;
            double left = at;
            for (int warp = 0; warp < WARPS && left >= 0.0; warp++) {
                if (warp_sums[warp] == 0.0f) continue;
                found = warp;
                at = left;
                left -= warp_sums[warp];
            }
            begin += found * piece;
            end = min(end, begin + piece);
            if (piece == 1) return begin;
            mass(begin, end, above);
        }
    }

    __device__ void keep_likeliest() {
        candidates = own_key != 0;
        candidate_tokens[0][threadIdx.x] = token_of(own_key);
    }

    __device__ void keep_from(u64 least) {
        candidates = 0;
        if (own_key < least) return;
#pragma unroll 4
        for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) {
            if (key_of(logits[token], token) < least) continue;
            if (candidates < CANDIDATES_MAX) candidate_tokens[candidates][threadIdx.x] = token;
            candidates++;
        }
    }

    template <class Visit> __device__ void each_candidate(Visit visit) const {
        if (candidates <= CANDIDATES_MAX) {
            for (u32 i = 0; i < candidates; i++) visit(candidate_tokens[i][threadIdx.x]);
            return;
        }
#pragma unroll 4
        for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) visit(token);
    }

    // The count, or the weight, of the candidates whose keys are at least `least`.
    template <bool COUNT> __device__ double sum_from(u64 least) const {
        float sum = 0.0f;
        if (own_key >= least) {
            each_candidate([&](u32 token) {
                float logit = logits[token];
                if (key_of(logit, token) >= least) sum += COUNT ? 1.0f : weight(logit, minus_infinity());
            });
        }
        return block_sum(sum);
    }

    // The key of a pseudo-random candidate strictly between two keys; 0 if there is none.
    __device__ u64 pivot(u64 low, u64 high) const {
        auto lot = [](u32 token) { return (u64)(token * 0x9e3779b9u) << 32 | ~token; };
        u64 best = 0;
        if (own_key > low && own_key < high) {
            best = lot(token_of(own_key));
        } else if (own_key > low) {
            each_candidate([&](u32 token) {
                u64 key = key_of(logits[token], token);
                if (key > low && key < high) best = max(best, lot(token));
            });
        }
        best = block_max(best);
        return best == 0 ? 0 : key_of(logits[token_of(best)], token_of(best));
    }

    // Quickselect: the largest key above `low` for which the monotone `reached` holds, or else `low`.
    template <class Reached> __device__ u64 select(u64 low, Reached reached) const {
        u64 high = ~0ull;
        for (u64 key = pivot(low, high); key != 0; key = pivot(low, high)) {
            if (reached(key)) low = key;
            else high = key;
        }
        return low;
    }
};

// Top-k, then top-p, then a walk from the likeliest token down.
__device__ u32 sample_top_k(Row &row, const SampleRow &how) {
    // The k-th of the threads' likeliest tokens bounds the top k from below, and few other tokens pass it.
    auto has_k = [&](u64 key) { return row.sum_from<true>(key) >= how.top_k; };
    row.keep_likeliest();
    u64 bound = row.select(0, has_k);
    row.keep_from(bound);

    u64 last = row.select(bound, has_k);
    if (how.top_p < 1.0f) {
        double enough = how.top_p * row.sum_from<false>(last);
        last = row.select(last, [&](u64 key) { return row.sum_from<false>(key) >= enough; });
    }
    double at = uniform(how.seed, how.position) * row.sum_from<false>(last);
    return token_of(row.select(last, [&](u64 key) { return row.sum_from<false>(key) > at; }));
}

// Top-p by rejection: after a token outside the nucleus, only likelier ones are tried.
__device__ u32 sample_all(const Row &row, const SampleRow &how) {
    float above = minus_infinity();
    double likelier = row.mass(0, row.vocab, above), enough = how.top_p * likelier;
    for (u64 tries = 0;; tries++) {
        u32 token = row.descend(uniform(how.seed ^ mix(tries), how.position) * likelier, above);
        if (how.top_p >= 1.0f) return token;
        above = row.logits[token];
        likelier = row.mass(0, row.vocab, above);
        if (likelier == 0.0 || likelier < enough) return token;
    }
}

// `logits`: [any number of rows][vocab]. `out`: [gridDim.x][2], the token and the bits of its log probability before temperature. The
// token is NO_TOKEN where a logit is NaN or the largest is not finite.
extern "C" __global__ void __launch_bounds__(SAMPLE_THREADS, 1) sample(const float *logits, u32 vocab, const SampleRow *rows, u32 *out) {
    SampleRow how = rows[blockIdx.x];
    Row row = {logits + (u64)how.row * vocab, vocab, 0.0f, 1.0f, 0, 0};
    u64 best = 0;
#pragma unroll 4
    for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) {
        float logit = row.logits[token];
        row.own_key = max(row.own_key, key_of(logit, token));
        // For the greedy choice -0 equals 0.
        best = max(best, key_of(logit == 0.0f ? 0.0f : logit, token));
    }
    u32 token = token_of(block_max(best));
    row.largest = row.logits[token];
    // NaN for a NaN or +inf among the logits, 0 if all are -inf.
    double total = row.mass(0, vocab, minus_infinity());
    if (!(total > 0.0)) {
        token = NO_TOKEN;
    } else if (how.temperature > 0.0f) {
        row.inverse_temperature = fminf(1.0f / how.temperature, 3.4028234e38f);
        token = how.top_k == 0 || how.top_k >= vocab ? sample_all(row, how) : sample_top_k(row, how);
    }
    if (threadIdx.x != 0) return;
    out[2 * blockIdx.x] = token;
    out[2 * blockIdx.x + 1] = token == NO_TOKEN ? 0 : __float_as_uint(row.logits[token] - row.largest - logf((float)total));
}
