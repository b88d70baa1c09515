// The activation of a gated MLP, in f32.
//
// `both`: [tokens][2 * width], the gates first, or with `interleaved` each gate before its other input. `out`: [tokens][width].
// `kind` is 0 for SiLU, 1 for GELU by its tanh formula, and 2 for gpt-oss's clamped SwiGLU, which reads `alpha` and `limit`.
// 3 is that without the added one.
// 4 is the square of ReLU, which has no gate: `both` is then [tokens][width].

extern "C" __global__ void gated_activation(const ELEMENT *both, u32 tokens, u32 width, u32 interleaved, u32 kind, float alpha,
                                            float limit, ELEMENT *out) {
    for (u64 at = blockIdx.x * (u64)blockDim.x + threadIdx.x; at < (u64)tokens * width; at += (u64)gridDim.x * blockDim.x) {
        if (kind == 4) {
            float up = number(both[at]);
            put(out + at, up < 0.0f ? 0.0f : up * up);
            continue;
        }
        u64 gate_at = interleaved ? 2 * at : at + at / width * width;
        float gate = number(both[gate_at]), up = number(both[gate_at + (interleaved ? 1 : width)]), slope = 1.0f;
        if (kind == 1) slope = 1.5957691216f * (1.0f + 0.044715f * gate * gate);  // (1 + tanh(x)) / 2 = sigmoid(2 x)
        if (kind == 2 || kind == 3) {
            // Comparisons keep a NaN, which fminf would drop.
            gate = gate > limit ? limit : gate;
            up = (up > limit ? limit : up < -limit ? -limit : up) + (kind == 2 ? 1.0f : 0.0f);
            slope = alpha;
        }
        put(out + at, gate / (1.0f + expf(-slope * gate)) * up);
    }
}
