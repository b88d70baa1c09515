// A plain implementation of the contract of LibTorch's `_flash_attention_forward` for dense and packed batches, on CPU tensors. It refuses what the
// CUDA operator refuses, and the compiler checks its signature against LibTorch's header. Each call on the thread that loaded it appends a
// byte to the file CALLS. Other tests of the process use it too, also after that file is gone.
// MOCK_DRIVER_FAULT=flash plants a fault: the first query is aligned with the first key, as before FlashAttention 2.1.

#include <torch/csrc/inductor/aoti_torch/generated/c_shim_cuda.h>

#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <initializer_list>
#include <type_traits>
#include <vector>

namespace {
thread_local bool counted;
const bool loaded = counted = true;

struct View {
    int64_t dims, *sizes, *strides;
    int32_t dtype;
    void *data;

    explicit View(AtenTensorHandle tensor) {
        aoti_torch_get_dim(tensor, &dims);
        aoti_torch_get_sizes(tensor, &sizes);
        aoti_torch_get_strides(tensor, &strides);
        aoti_torch_get_dtype(tensor, &dtype);
        aoti_torch_get_data_ptr(tensor, &data);
    }

    // The CUDA kernel loads 16 bytes at a time without checking the alignment.
    bool is_taken(bool is_packed) const {
        if (dims != 4 - is_packed || dtype != aoti_torch_dtype_bfloat16() || stride(1) != 1 || size(1) % 8 != 0 || size(1) > 256) return false;
        return (uintptr_t)data % 16 == 0 && stride(2) % 8 == 0 && stride(3) % 8 == 0;
    }

    bool is_list(int64_t len) const { return dims == 1 && dtype == aoti_torch_dtype_int32() && strides[0] == 1 && sizes[0] == len; }

    // Counted from the last dimension.
    int64_t size(int back) const { return sizes[dims - back]; }
    int64_t stride(int back) const { return strides[dims - back]; }

    uint16_t *at(int64_t batch, int64_t token, int64_t head) const {
        return (uint16_t *)data + (dims == 4 ? batch * strides[0] : 0) + token * stride(3) + head * stride(2);
    }
};

// One sequence's queries and keys.
struct Sequence {
    int64_t first_query, tokens, first_key, context;
};

float widen(uint16_t half) {
    uint32_t bits = (uint32_t)half << 16;
    float x;
    memcpy(&x, &bits, 4);
    return x;
}

uint16_t narrow(float x) {
    uint32_t bits;
    memcpy(&bits, &x, 4);
    return (bits + 0x7fff + (bits >> 16 & 1)) >> 16;
}

AtenTensorHandle empty(std::vector<int64_t> sizes, int32_t dtype) {
    std::vector<int64_t> strides(sizes.size(), 1);
    for (size_t i = sizes.size() - 1; i > 0; i--) strides[i - 1] = strides[i] * sizes[i];
    AtenTensorHandle tensor;
    aoti_torch_empty_strided(sizes.size(), sizes.data(), strides.data(), dtype, aoti_torch_device_type_cpu(), 0, &tensor);
    return tensor;
}
}  // namespace

extern "C" AOTITorchError aoti_torch_cpu__flash_attention_forward(
    AtenTensorHandle query, AtenTensorHandle key, AtenTensorHandle value, AtenTensorHandle *cum_seq_q, AtenTensorHandle *cum_seq_k,
    int64_t max_q, int64_t max_k, double dropout_p, int32_t is_causal, int32_t return_debug_mask, double *scale,
    int64_t *window_size_left, int64_t *window_size_right, AtenTensorHandle *seqused_k, AtenTensorHandle *alibi_slopes,
    AtenTensorHandle *output, AtenTensorHandle *logsumexp, AtenTensorHandle *rng_state, AtenTensorHandle *unused,
    AtenTensorHandle *debug_attn_mask) {
    if (!cum_seq_q != !cum_seq_k || (seqused_k && !cum_seq_q) || alibi_slopes || dropout_p != 0 || return_debug_mask) return AOTI_TORCH_FAILURE;
    View q(query), k(key), v(value);
    bool is_packed = cum_seq_q;
    if (!q.is_taken(is_packed) || !k.is_taken(is_packed) || !v.is_taken(is_packed)) return AOTI_TORCH_FAILURE;
    int64_t queries = q.size(3), heads = q.size(2), dim = q.size(1), kv_heads = k.size(2);
    if (memcmp(k.sizes, v.sizes, k.dims * sizeof(int64_t)) != 0 || k.size(1) != dim || heads % kv_heads != 0) return AOTI_TORCH_FAILURE;
    int64_t batch = is_packed ? View(*cum_seq_q).sizes[0] - 1 : q.sizes[0];
    std::vector<Sequence> sequences(batch, {0, queries, 0, k.size(3)});
    if (is_packed) {
        if (!View(*cum_seq_q).is_list(batch + 1) || !View(*cum_seq_k).is_list(batch + 1)) return AOTI_TORCH_FAILURE;
        if (seqused_k && !View(*seqused_k).is_list(batch)) return AOTI_TORCH_FAILURE;
        auto numbers = [](AtenTensorHandle *list) { return (int32_t *)View(*list).data; };
        int32_t *of_q = numbers(cum_seq_q), *of_k = numbers(cum_seq_k);
        if (of_q[batch] != queries || of_k[batch] > k.size(3)) return AOTI_TORCH_FAILURE;
        for (int64_t b = 0; b < batch; b++) {
            sequences[b] = {of_q[b], of_q[b + 1] - of_q[b], of_k[b], seqused_k ? numbers(seqused_k)[b] : of_k[b + 1] - of_k[b]};
        }
    } else if (k.sizes[0] != batch) {
        return AOTI_TORCH_FAILURE;
    }
    for (const Sequence &sequence : sequences) {
        if (sequence.tokens > max_q || sequence.context > max_k) return AOTI_TORCH_FAILURE;
    }
    // A negative side is unbounded.
    int left = window_size_left ? *window_size_left : -1, right = is_causal ? 0 : window_size_right ? *window_size_right : -1;
    const char *fault = getenv("MOCK_DRIVER_FAULT");
    bool is_faulty = fault && strcmp(fault, "flash") == 0;
    double factor = scale ? *scale : 1 / std::sqrt((double)dim);

    using Sizes = std::vector<int64_t>;
    *output = empty(Sizes(q.sizes, q.sizes + q.dims), q.dtype);
    *logsumexp = empty(is_packed ? Sizes{heads, queries} : Sizes{batch, heads, queries}, aoti_torch_dtype_float32());
    for (AtenTensorHandle *other : {rng_state, unused, debug_attn_mask}) *other = empty({0}, q.dtype);
    View out(*output), logs(*logsumexp);
    for (int64_t b = 0; b < batch; b++) {
        auto [first_query, tokens, first_key, context] = sequences[b];
        for (int64_t at = 0; at < heads * tokens; at++) {
            int64_t token = first_query + at % tokens, head = at / tokens, kv_head = head / (heads / kv_heads);
            // The last query is aligned with the last key.
            int64_t diagonal = first_key + at % tokens + (is_faulty ? 0 : context - tokens);
            std::vector<double> sum(dim);
            double total = 0;
            for (int64_t seen = first_key; seen < first_key + context; seen++) {
                if ((left >= 0 && seen < diagonal - left) || (right >= 0 && seen > diagonal + right)) continue;
                double score = 0;
                for (int64_t i = 0; i < dim; i++) score += widen(q.at(b, token, head)[i]) * widen(k.at(b, seen, kv_head)[i]);
                double weight = std::exp(score * factor);
                total += weight;
                for (int64_t i = 0; i < dim; i++) sum[i] += weight * widen(v.at(b, seen, kv_head)[i]);
            }
            for (int64_t i = 0; i < dim; i++) out.at(b, token, head)[i] = narrow(sum[i] / total);
            ((float *)logs.data)[((is_packed ? 0 : b) * heads + head) * queries + token] = std::log(total);
        }
    }
    if (FILE *calls = counted ? fopen(CALLS, "a") : nullptr) {
        fputc('.', calls);
        fclose(calls);
    }
    return AOTI_TORCH_SUCCESS;
}

static_assert(std::is_same_v<decltype(aoti_torch_cpu__flash_attention_forward), decltype(aoti_torch_cuda__flash_attention_forward)>);
