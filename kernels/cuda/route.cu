// DeepSeek-V4's router. An expert's score is the square root of its logit's softplus. One warp for each token.
//
// `logits`: [tokens][experts]. A token takes the `chosen` experts with the largest score plus `bias`, if that is not null, and of equal
// ones the first. With a `table`, [vocabulary][chosen], a score counts as often as the row of the token's id lists its expert.
// `taken` and `weights`, [tokens][chosen], get the experts and their scores, times `scale` and with `sum_eps >= 0` over their sum.

extern "C" __global__ void route_softplus(const float *logits, u32 experts, u32 chosen, const float *bias, const float *table,
                                          const long long *ids, float sum_eps, float scale, long long *taken, float *weights) {
    u64 token = blockIdx.x;
    auto score = [=](u32 expert) {
        float x = logits[token * experts + expert], times = table ? 0.0f : 1.0f;
        for (u32 at = 0; table && at < chosen; at++) times += table[ids[token] * chosen + at] == (float)expert;
        return sqrtf(x > 20.0f ? x : log1pf(expf(x))) * times;
    };
    // Ranks order as the biased scores do, and no two are equal. So each round takes the largest below that of the round before.
    u64 before = ~0ull;
    float total = 0.0f;
    for (u32 round = 0; round < chosen; round++) {
        u64 best = 0;
        for (u32 expert = threadIdx.x; expert < experts; expert += 32) {
            u32 bits = __float_as_uint(score(expert) + (bias ? bias[expert] : 0.0f));
            u64 rank = (u64)(bits >> 31 ? ~bits : bits | 0x80000000u) << 32 | (experts - expert);
            if (rank < before) best = max(best, rank);
        }
        for (int step = 16; step > 0; step /= 2) best = max(best, __shfl_xor_sync(0xffffffffu, best, step));
        before = best;
        if (threadIdx.x > 0) continue;
        u32 expert = experts - (u32)best;
        taken[token * chosen + round] = expert;
        total += weights[token * chosen + round] = score(expert);
    }
    for (u32 at = 0; threadIdx.x == 0 && at < chosen; at++) weights[token * chosen + at] *= sum_eps < 0.0f ? scale : scale / (total + sum_eps);
}
