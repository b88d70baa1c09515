// A plain implementation of the contract of LibTorch's `_flash_attention_forward` for dense batches, on CPU tensors. It refuses what the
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
    bool is_taken() const {
        if (dims != 4 || dtype != aoti_torch_dtype_bfloat16() || strides[3] != 1 || sizes[3] % 8 != 0 || sizes[3] > 256) return false;
        return (uintptr_t)data % 16 == 0 && strides[1] % 8 == 0 && strides[2] % 8 == 0;
    }

    uint16_t *at(int64_t batch, int64_t token, int64_t head) const {
        return (uint16_t *)data + batch * strides[0] + token * strides[1] + head * strides[2];
    }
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
    if (cum_seq_q || cum_seq_k || seqused_k || alibi_slopes || dropout_p != 0 || return_debug_mask) return AOTI_TORCH_FAILURE;
    View q(query), k(key), v(value);
    if (!q.is_taken() || !k.is_taken() || !v.is_taken()) return AOTI_TORCH_FAILURE;
    int64_t batch = q.sizes[0], tokens = q.sizes[1], heads = q.sizes[2], dim = q.sizes[3], context = k.sizes[1], kv_heads = k.sizes[2];
    if (memcmp(k.sizes, v.sizes, 4 * sizeof(int64_t)) != 0 || k.sizes[0] != batch || k.sizes[3] != dim) return AOTI_TORCH_FAILURE;
    if (heads % kv_heads != 0 || max_q != tokens || max_k != context) return AOTI_TORCH_FAILURE;
    // A negative side is unbounded.
    int left = window_size_left ? *window_size_left : -1, right = is_causal ? 0 : window_size_right ? *window_size_right : -1;
    const char *fault = getenv("MOCK_DRIVER_FAULT");
    int64_t cached = fault && strcmp(fault, "flash") == 0 ? 0 : context - tokens;
    double factor = scale ? *scale : 1 / std::sqrt((double)dim);

    *output = empty({batch, tokens, heads, dim}, q.dtype);
    *logsumexp = empty({batch, heads, tokens}, aoti_torch_dtype_float32());
    for (AtenTensorHandle *other : {rng_state, unused, debug_attn_mask}) *other = empty({0}, q.dtype);
    View out(*output), logs(*logsumexp);
    for (int64_t at = 0; at < batch * heads * tokens; at++) {
        int64_t token = at % tokens, head = at / tokens % heads, b = at / tokens / heads, kv_head = head / (heads / kv_heads);
        // The last query is aligned with the last key.
        int64_t diagonal = token + cached;
        std::vector<double> sum(dim);
        double total = 0;
        for (int64_t seen = 0; seen < context; seen++) {
            if ((left >= 0 && seen < diagonal - left) || (right >= 0 && seen > diagonal + right)) continue;
            double score = 0;
            for (int64_t i = 0; i < dim; i++) score += widen(q.at(b, token, head)[i]) * widen(k.at(b, seen, kv_head)[i]);
            double weight = std::exp(score * factor);
            total += weight;
            for (int64_t i = 0; i < dim; i++) sum[i] += weight * widen(v.at(b, seen, kv_head)[i]);
        }
        for (int64_t i = 0; i < dim; i++) out.at(b, token, head)[i] = narrow(sum[i] / total);
        ((float *)logs.data)[at] = std::log(total);
    }
    if (FILE *calls = counted ? fopen(CALLS, "a") : nullptr) {
        fputc('.', calls);
        fclose(calls);
    }
    return AOTI_TORCH_SUCCESS;
}

static_assert(std::is_same_v<decltype(aoti_torch_cpu__flash_attention_forward), decltype(aoti_torch_cuda__flash_attention_forward)>);
