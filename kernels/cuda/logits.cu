// Logits processors before `sample`, and log probabilities after it, as the CPU computes them (millrace_model::sampling::edits).
//
// One block takes one row. `words` begins with an EditRow for each, and its lists follow.

// Words from `start` on. A mask that is absent has the length NO_TOKEN.
struct List {
    u32 start, len;
};

// `EditRow` in ops/logits.rs.
struct EditRow {
    u32 row, sampled, pending, top;
    float repetition, frequency, presence, min_p_offset;
    List allowed, banned, biases, seen, counts, ends;
};

// What the host reads of each row. `top` pairs of a token and its log probability follow.
struct Scores {
    u32 allows_none;
    float logprob;
    u32 rank;
};

__device__ __forceinline__ bool has_bit(const u32 *words, List mask, u32 token) {
    return token / 32 < mask.len && (words[mask.start + token / 32] >> token % 32 & 1);
}

// Changes a logit unless it is masked. An extreme penalty must not overflow it.
template <class New> __device__ __forceinline__ void change(float *logits, u32 vocab, u32 token, New changed) {
    if (token < vocab && logits[token] > minus_infinity()) logits[token] = fminf(changed(logits[token]), 3.4028234e38f);
}

// NaN if the row has one, whatever its sign.
__device__ float largest_of(const float *logits, u32 vocab) {
    u64 best = 0;
    __syncthreads();
#pragma unroll 4
    for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) {
        float logit = logits[token];
        best = max(best, key_of(logit != logit ? __uint_as_float(0x7fc00000u) : logit, token));
    }
    float largest = logits[token_of(block_max(best))];
    __syncthreads();
    return largest;
}

__device__ void penalize(float *logits, u32 vocab, const u32 *words, const EditRow &how, u32 pending) {
    __shared__ u32 pending_count;
    if (threadIdx.x == 0) pending_count = 0;
    __syncthreads();
    if (how.seen.len != NO_TOKEN) {
        for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) {
            if (token != pending && !has_bit(words, how.seen, token)) continue;
            change(logits, vocab, token, [&](float logit) { return logit > 0.0f ? logit / how.repetition : logit * how.repetition; });
        }
    }
    __syncthreads();
    auto subtract = [&](u32 token, u32 count) {
        change(logits, vocab, token, [&](float logit) { return logit - how.frequency * (float)count - how.presence; });
    };
    for (u32 at = 2 * threadIdx.x; at < how.counts.len; at += 2 * SAMPLE_THREADS) {
        const u32 *pair = words + how.counts.start + at;
        if (pair[0] == pending) pending_count = pair[1];
        else subtract(pair[0], pair[1]);
    }
    __syncthreads();
    if (threadIdx.x == 0) subtract(pending, pending_count + 1);
    __syncthreads();
}

// Masks the end tokens, unless nothing else is allowed.
__device__ void mask_ends(float *logits, u32 vocab, const u32 *words, List ends) {
    float others = 0.0f;
    for (u32 token = threadIdx.x; token < vocab && others == 0.0f; token += SAMPLE_THREADS) {
        if (!(logits[token] > minus_infinity())) continue;
        others = 1.0f;
        for (u32 at = 0; at < ends.len; at++) others = words[ends.start + at] == token ? 0.0f : others;
    }
    if (block_sum(others) == 0.0) return;
    for (u32 at = threadIdx.x; at < ends.len; at += SAMPLE_THREADS) {
        if (words[ends.start + at] < vocab) logits[words[ends.start + at]] = minus_infinity();
    }
}

// `ids` are the step's input tokens, one of which a row may have `pending`. `out` has `stride` words for each row. A row that is not
// finite stays as it is, so that `sample` refuses it.
extern "C" __global__ void __launch_bounds__(SAMPLE_THREADS)
    edit_logits(float *logits, u32 vocab, const u32 *words, const long long *ids, u32 *out, u32 stride) {
    EditRow how = ((const EditRow *)words)[blockIdx.x];
    Scores *scores = (Scores *)(out + blockIdx.x * stride);
    logits += (u64)how.row * vocab;
    if (threadIdx.x == 0) scores->allows_none = 0;
    float largest = largest_of(logits, vocab);
    if (!(largest > minus_infinity() && largest < -minus_infinity())) return;

    for (u32 token = threadIdx.x; token < vocab && how.allowed.len != NO_TOKEN; token += SAMPLE_THREADS) {
        if (!has_bit(words, how.allowed, token)) logits[token] = minus_infinity();
    }
    for (u32 at = threadIdx.x; at < how.banned.len; at += SAMPLE_THREADS) {
        if (words[how.banned.start + at] < vocab) logits[words[how.banned.start + at]] = minus_infinity();
    }
    __syncthreads();
    for (u32 at = 2 * threadIdx.x; at < how.biases.len; at += 2 * SAMPLE_THREADS) {
        const u32 *pair = words + how.biases.start + at;
        change(logits, vocab, pair[0], [&](float logit) { return logit + __uint_as_float(pair[1]); });
    }
    penalize(logits, vocab, words, how, how.pending == NO_TOKEN ? NO_TOKEN : (u32)ids[how.pending]);
    if (how.ends.len > 0) mask_ends(logits, vocab, words, how.ends);

    largest = largest_of(logits, vocab);
    if (threadIdx.x == 0) scores->allows_none = !(largest > minus_infinity());
    float floor = largest + how.min_p_offset;
    for (u32 token = threadIdx.x; token < vocab && floor > minus_infinity(); token += SAMPLE_THREADS) {
        if (logits[token] < floor) logits[token] = minus_infinity();
    }
}

// `logits` are those before `edit_logits`, and `tokens` is what `sample` gave.
extern "C" __global__ void __launch_bounds__(SAMPLE_THREADS)
    top_logprobs(const float *logits, u32 vocab, const u32 *words, const u32 *tokens, u32 *out, u32 stride) {
    EditRow how = ((const EditRow *)words)[blockIdx.x];
    u32 sampled = tokens[2 * how.sampled];
    if (how.top == NO_TOKEN || sampled == NO_TOKEN) return;
    logits += (u64)how.row * vocab;
    Row row = {logits, vocab, largest_of(logits, vocab), 1.0f, 0};
    float log_total = logf((float)row.mass(0, vocab, minus_infinity())), likelier = 0.0f;
    for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) likelier += logits[token] > logits[sampled];
    u32 rank = 1 + (u32)block_sum(likelier);
    Scores *scores = (Scores *)(out + blockIdx.x * stride);
    if (threadIdx.x == 0) scores->logprob = logits[sampled] - row.largest - log_total, scores->rank = rank;

    // Only the thread whose token was taken looks at its tokens again.
    u64 taken = ~0ull, own = taken;
    for (u32 *pair = (u32 *)(scores + 1), *end = pair + 2 * how.top; pair < end; pair += 2) {
        if (own == taken) {
            own = 0;
#pragma unroll 4
            for (u32 token = threadIdx.x; token < vocab; token += SAMPLE_THREADS) {
                u64 key = key_of(logits[token], token);
                if (key < taken) own = max(own, key);
            }
        }
        taken = block_max(own);
        if (threadIdx.x != 0) continue;
        pair[0] = taken == 0 ? NO_TOKEN : token_of(taken);
        pair[1] = taken == 0 ? 0 : __float_as_uint(logits[token_of(taken)] - row.largest - log_total);
    }
}
