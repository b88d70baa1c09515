// A Gated DeltaNet layer (arXiv 2412.06464) between its two projections, for all sequences of a step in two launches.
//
// The shape is given as macros: KEY_HEADS, VALUE_HEADS, KEY_DIM, VALUE_DIM, TAPS, TILED, MAMBA (see mamba.cu), SIGMOID_GATE, KIMI (each
// row of a head's state has its own decay), perhaps DECAY_LOWER_BOUND, and DELTA_THREADS, which is VALUE_DIM rounded up to whole warps.
// A state is floats at the start of its page: [VALUE_HEADS][KEY_DIM][VALUE_DIM], the convolution's last
// inputs [TAPS - 1][CHANNELS], and the number of tokens seen.
//
// A segment is the tokens of one sequence in one block. Sequence `i` has the segments from `sequences[i]` to `sequences[i + 1]`, perhaps
// none. Its state stays in registers from token to token, and is stored at the end of each segment that has a slot.

struct Segment {
    u32 first_token, tokens;
    // The slot that takes the state (NO_SLOT for a draft), the one that has it before (or NO_SLOT), and the position after the last token.
    u32 slot, from, end;
};

constexpr u32 NO_SLOT = 0xffffffffu;
constexpr int KEYS = KEY_HEADS * KEY_DIM, VALUES = VALUE_HEADS * VALUE_DIM, CHANNELS = 2 * KEYS + VALUES;
constexpr int HEAD_DECAYS = KIMI ? KEY_DIM : 1;
// A token's inputs: the channels, the output's gates, then beta and the decays of each value head. Mamba-2 has its own order.
constexpr int INPUTS = CHANNELS + VALUES + (MAMBA ? 1 : 1 + HEAD_DECAYS) * VALUE_HEADS, FIRST_CHANNEL = MAMBA ? VALUES : 0;
constexpr int MATRICES = VALUES * KEY_DIM;
constexpr float L2_EPS = 1e-6f;

__device__ __forceinline__ float sigmoid(float x) { return 1.0f / (1.0f + expf(-x)); }
__device__ __forceinline__ float softplus(float x) { return x > 20.0f ? x : log1pf(expf(x)); }
__device__ __forceinline__ float *state_of(u8 *pages, u64 slot_bytes, u32 slot) { return (float *)(pages + slot * slot_bytes); }

// The causal convolution and its SiLU. A thread takes a channel of the sequence blockIdx.y.
// `taps`: [CHANNELS][TAPS]. `bias`: [CHANNELS], or null. `convolved`: [tokens][CHANNELS].
extern "C" __global__ void delta_conv(const ELEMENT *inputs, const float *taps, const float *bias, const u32 *sequences,
                                      const Segment *segments, u8 *pages, u64 slot_bytes, float *convolved) {
    u32 channel = blockIdx.x * blockDim.x + threadIdx.x, first = sequences[blockIdx.y], end = sequences[blockIdx.y + 1];
    if (channel >= CHANNELS || first == end) return;
    u32 from = segments[first].from;
    float window[TAPS] = {}, weight[TAPS], own_bias = bias ? bias[channel] : 0.0f;
#pragma unroll
    for (int t = 0; t < TAPS; t++) {
        weight[t] = taps[channel * TAPS + t];
        if (t > 0 && from != NO_SLOT) window[t] = state_of(pages, slot_bytes, from)[MATRICES + (t - 1) * CHANNELS + channel];
    }
    for (u32 index = first; index < end; index++) {
        Segment segment = segments[index];
        for (u64 token = segment.first_token; token < segment.first_token + segment.tokens; token++) {
            float sum = own_bias, input = number(inputs[token * INPUTS + FIRST_CHANNEL + channel]);
#pragma unroll
            for (int t = 0; t < TAPS; t++) {
                window[t] = t + 1 < TAPS ? window[(t + 1) % TAPS] : input;
                sum += window[t] * weight[t];
            }
            convolved[token * CHANNELS + channel] = sum * sigmoid(sum);
        }
        if (segment.slot == NO_SLOT) continue;
        float *history = state_of(pages, slot_bytes, segment.slot) + MATRICES;
#pragma unroll
        for (int t = 1; t < TAPS; t++) history[(t - 1) * CHANNELS + channel] = window[t];
        if (channel == 0) history[(TAPS - 1) * CHANNELS] = segment.end;
    }
}

#if !MAMBA
// What a token leaves of a state. `rate` is negative.
__device__ __forceinline__ float decay_of(float rate, float time_step) {
#ifdef DECAY_LOWER_BOUND
    return expf(DECAY_LOWER_BOUND * sigmoid(-rate * time_step));
#else
    return expf(rate * softplus(time_step));
#endif
}

// The delta rule, the RMS norm of its output and the gate. A block takes the value head blockIdx.x of the sequence blockIdx.y, and a
// thread one column of its matrix. `rates`: [VALUE_HEADS]. `dt_bias`: [VALUE_HEADS][HEAD_DECAYS]. `norm`: [VALUE_DIM].
// `out`: [tokens][VALUES].
extern "C" __global__ void __launch_bounds__(DELTA_THREADS)
    delta_rule(const ELEMENT *inputs, const float *convolved, const float *rates, const float *dt_bias, const float *norm, float eps,
               const u32 *sequences, const Segment *segments, u8 *pages, u64 slot_bytes, ELEMENT *out) {
    __shared__ float query[KEY_DIM], key[KEY_DIM], of_warp[DELTA_THREADS / 32];
#if KIMI
    __shared__ float row_decay[KEY_DIM];
#endif
    u32 head = blockIdx.x, first = sequences[blockIdx.y], end = sequences[blockIdx.y + 1];
    if (first == end) return;
    u32 key_head = TILED ? head % KEY_HEADS : head / (VALUE_HEADS / KEY_HEADS), from = segments[first].from;
    // Threads beyond the last column hold zeros.
    bool has_column = threadIdx.x < VALUE_DIM;
    u32 column = head * KEY_DIM * VALUE_DIM + threadIdx.x, value_at = head * VALUE_DIM + threadIdx.x;
    float state[KEY_DIM];
#pragma unroll
    for (int i = 0; i < KEY_DIM; i++) {
        state[i] = has_column && from != NO_SLOT ? state_of(pages, slot_bytes, from)[column + i * VALUE_DIM] : 0.0f;
    }
    for (u32 index = first; index < end; index++) {
        Segment segment = segments[index];
        for (u64 token = segment.first_token; token < segment.first_token + segment.tokens; token++) {
            const float *channels = convolved + token * CHANNELS;
            const ELEMENT *gates = inputs + token * INPUTS + CHANNELS, *time_steps = gates + VALUES + VALUE_HEADS;
            for (int i = threadIdx.x; i < KEY_DIM; i += DELTA_THREADS) {
                query[i] = channels[key_head * KEY_DIM + i];
                key[i] = channels[KEYS + key_head * KEY_DIM + i];
#if KIMI
                row_decay[i] = decay_of(rates[head], number(time_steps[head * KEY_DIM + i]) + dt_bias[head * KEY_DIM + i]);
#endif
            }
            float value = has_column ? channels[2 * KEYS + value_at] : 0.0f, gate = has_column ? number(gates[value_at]) : 0.0f;
            float beta = sigmoid(number(gates[VALUES + head]));
            float decay = KIMI ? 1.0f : decay_of(rates[head], number(time_steps[head]) + dt_bias[head]);
            __syncthreads();
            // Each thread sums the squares for itself, which is cheaper than another barrier.
            float recalled = 0.0f, key_squares = 0.0f, query_squares = 0.0f, read = 0.0f;
#pragma unroll
            for (int i = 0; i < KEY_DIM; i++) {
#if KIMI
                state[i] *= row_decay[i];
#endif
                recalled += key[i] * state[i];
                key_squares += key[i] * key[i];
            }
            float key_scale = rsqrtf(key_squares + L2_EPS), written = beta * (value - decay * key_scale * recalled) * key_scale;
            // Without a barrier the compiler keeps the key in registers too, and spills the state. For Blackwell the assembler does
            // the same, so an empty `asm` is not enough.
            __syncwarp();
#pragma unroll
            for (int i = 0; i < KEY_DIM; i++) {
                state[i] = decay * state[i] + key[i] * written;
                read += query[i] * state[i];
                query_squares += query[i] * query[i];
            }
            read *= rsqrtf((query_squares + L2_EPS) * KEY_DIM);
            float squares = sum_over<32>(read * read);
            if (threadIdx.x % 32 == 0) of_warp[threadIdx.x / 32] = squares;
            __syncthreads();
            squares = 0.0f;
            for (int warp = 0; warp < DELTA_THREADS / 32; warp++) squares += of_warp[warp];
            if (has_column) {
                float normed = read * rsqrtf(squares / VALUE_DIM + eps) * norm[threadIdx.x];
                put(out + token * VALUES + value_at, normed * (SIGMOID_GATE ? 1.0f : gate) * sigmoid(gate));
            }
        }
        if (has_column && segment.slot != NO_SLOT) {
#pragma unroll
            for (int i = 0; i < KEY_DIM; i++) state_of(pages, slot_bytes, segment.slot)[column + i * VALUE_DIM] = state[i];
        }
    }
}
#endif
