// Plain implementations of the operators of vLLM 0.32 that Millrace calls, on CPU tensors in bf16 or f32. Marlin's read the repacked
// layout. They refuse what the real ones refuse or would misread, and what those leave unwritten is NaN here.
//
// MOCK_DRIVER_FAULT=OPERATOR makes its results wrong, and MOCK_VLLM_SCHEMA=OPERATOR gives it one more argument.
// Each call appends its operator's name to the file MOCK_VLLM_CALLS.

#include <torch/csrc/stable/c/shim.h>

#include <algorithm>
#include <cmath>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <memory>
#include <numeric>
#include <stdexcept>
#include <string>
#include <vector>

#define REQUIRE(condition) ((condition) ? void() : throw std::runtime_error("the mock requires " #condition))

namespace {

using Sizes = std::vector<int64_t>;
using Floats = std::vector<float>;

constexpr int64_t UINT4 = 0x4000000000400, E4M3 = 0xa000000010304, E2M1 = 0x2000000010102;

bool is_named(const char *variable, const std::string &name) { return getenv(variable) && name == getenv(variable); }

template <class To, class From> To bits(From from) {
    To to;
    memcpy(&to, &from, sizeof to);
    return to;
}

// A number of `exponent` and `mantissa` bits after a sign, whose exponent has this bias.
double minifloat(unsigned code, int exponent, int mantissa, int bias) {
    int power = code >> mantissa & ((1 << exponent) - 1), fraction = code & ((1 << mantissa) - 1);
    double size = std::ldexp(fraction + (power ? 1 << mantissa : 0), std::max(power, 1) - bias - mantissa);
    return code >> (exponent + mantissa) & 1 ? -size : size;
}

// Absent if it has no handle.
struct Tensor {
    std::shared_ptr<AtenTensorOpaque> handle;
    Sizes sizes, strides;
    int32_t dtype = 0;
    void *data = nullptr;

    Tensor() = default;
    explicit Tensor(AtenTensorHandle own) : handle(own, aoti_torch_delete_tensor_object) {
        int64_t dims, *list;
        aoti_torch_get_dim(own, &dims), aoti_torch_get_dtype(own, &dtype), aoti_torch_get_data_ptr(own, &data);
        aoti_torch_get_sizes(own, &list), sizes.assign(list, list + dims);
        aoti_torch_get_strides(own, &list), strides.assign(list, list + dims);
    }

    static Tensor empty(Sizes sizes, int32_t dtype) {
        Sizes strides(sizes.size(), 1);
        for (size_t i = sizes.size() - 1; i > 0; i--) strides[i - 1] = strides[i] * sizes[i];
        AtenTensorHandle own;
        aoti_torch_empty_strided(sizes.size(), sizes.data(), strides.data(), dtype, aoti_torch_device_type_cpu(), 0, &own);
        Tensor made(own);
        memset(made.data, 0xff, made.len() * aoti_torch_dtype_element_size(dtype));
        return made;
    }

    explicit operator bool() const { return bool(handle); }
    int64_t len() const { return std::accumulate(sizes.begin(), sizes.end(), int64_t{1}, std::multiplies()); }
    bool is_f32() const { return dtype == aoti_torch_dtype_float32(); }
    bool is_fp8() const { return dtype == aoti_torch_dtype_float8_e4m3fn(); }
    bool is_contiguous() const {
        bool is;
        return aoti_torch_is_contiguous(handle.get(), &is), is;
    }
    int32_t *ints() const { return REQUIRE(dtype == aoti_torch_dtype_int32() && is_contiguous()), (int32_t *)data; }
    float *floats() const { return REQUIRE(is_f32() && is_contiguous()), (float *)data; }

    // By the offset from its first number.
    float get(int64_t at) const {
        if (is_f32()) return ((float *)data)[at];
        if (is_fp8() && (((uint8_t *)data)[at] & 0x7f) == 0x7f) return NAN;
        return is_fp8() ? minifloat(((uint8_t *)data)[at], 4, 3, 7) : bits<float>(uint32_t{((uint16_t *)data)[at]} << 16);
    }
    void set(int64_t at, float x) const {
        uint32_t word = bits<uint32_t>(x);
        if (is_f32()) ((float *)data)[at] = x;
        else ((uint16_t *)data)[at] = x != x ? 0x7fc0 : (word + 0x7fff + (word >> 16 & 1)) >> 16;
    }

    StableIValue returned() const {
        AtenTensorHandle other;
        return aoti_torch_new_tensor_handle(handle.get(), &other), bits<StableIValue>(other);
    }
};

// The arguments of a call, by name.
struct Call {
    std::map<std::string, Tensor> tensors;
    std::map<std::string, StableIValue> words;
    bool is_faulty;

    const Tensor &operator[](const char *name) const { return tensors.at(name); }
    int64_t integer(const char *name) const { return words.at(name); }
    double real(const char *name) const { return bits<double>(words.at(name)); }
    bool flag(const char *name) const { return words.at(name) & 0xff; }
};

using Results = std::vector<Tensor>;

// Routing

// Indices by falling number.
Sizes ranked(const Floats &numbers) {
    Sizes order(numbers.size());
    std::iota(order.begin(), order.end(), 0);
    std::stable_sort(order.begin(), order.end(), [&](int64_t a, int64_t b) { return numbers[a] > numbers[b]; });
    return order;
}

struct Router {
    bool is_sigmoid;
    int64_t groups, best_groups;
    double scale;
};

void route(const Call &call, const Tensor &logits, Router router, const Tensor &weights, const Tensor &ids) {
    int64_t experts = logits.sizes[1], chosen = ids.sizes[1], members = experts / router.groups;
    const Tensor &bias = call["bias"];
    REQUIRE(experts % router.groups == 0 && chosen <= router.best_groups * members && (!bias || bias.sizes == Sizes{experts}));
    for (int64_t token = 0; token < logits.sizes[0]; token++) {
        Floats scores(logits.floats() + token * experts, logits.floats() + (token + 1) * experts), of_groups;
        float largest = *std::max_element(scores.begin(), scores.end()), total = 0, taken = 0;
        for (float &x : scores) total += x = router.is_sigmoid ? 1 / (1 + std::exp(-x)) : std::exp(x - largest);
        for (float &x : scores) x /= router.is_sigmoid ? 1 : total;
        Floats wanted = scores;
        for (int64_t at = 0; bias && at < experts; at++) wanted[at] += bias.floats()[at];
        for (auto first = wanted.begin(); router.groups > 1 && first != wanted.end(); first += members) {
            Floats own(first, first + members);
            of_groups.push_back(own[ranked(own)[0]] + own[ranked(own).at(1)]);
        }
        for (int64_t at = router.best_groups; at < router.groups; at++) std::fill_n(&wanted[ranked(of_groups)[at] * members], members, -INFINITY);
        Sizes best = ranked(wanted);
        if (call.is_faulty) best[0] = best.back();
        for (int64_t at = 0; at < chosen; at++) taken += scores[best[at]];
        for (int64_t at = 0; at < chosen; at++) {
            ids.ints()[token * chosen + at] = best[at];
            weights.floats()[token * chosen + at] = scores[best[at]] / (call.flag("renormalize") ? taken : 1) * router.scale;
        }
    }
}

Results top_k(const Call &call) {
    bool is_sigmoid = call.words.count("routed_scaling_factor");
    REQUIRE(call["token_expert_indices"].ints() && call["token_expert_indices"].sizes == call["topk_indices"].sizes);
    Router router{is_sigmoid, 1, 1, is_sigmoid ? call.real("routed_scaling_factor") : 1};
    return route(call, call["gating_output"], router, call["topk_weights"], call["topk_indices"]), Results{};
}

Results grouped_topk(const Call &call) {
    REQUIRE(call.integer("scoring_func") == 1 && call.integer("n_group") <= 32 && call.integer("topk") <= 32);
    Sizes sizes{call["scores"].sizes[0], call.integer("topk")};
    Results both{Tensor::empty(sizes, aoti_torch_dtype_float32()), Tensor::empty(sizes, aoti_torch_dtype_int32())};
    Router router{true, call.integer("n_group"), call.integer("topk_group"), call.real("routed_scaling_factor")};
    return route(call, call["scores"], router, both[0], both[1]), both;
}

// A GPU orders the pairs of one expert by chance. Here the last comes first.
Results align(const Call &call) {
    const Tensor &ids = call["topk_ids"], &map = call["maybe_expert_map"], &sorted = call["sorted_token_ids"], &blocks = call["experts_ids"];
    int64_t experts = call.integer("num_experts"), size = call.integer("block_size"), used = 0;
    REQUIRE(ids.sizes.size() == 2 && experts <= 992 && (!map || map.len() == experts) && blocks.len() * size >= sorted.len());
    std::vector<Sizes> pairs(experts);
    for (int64_t pair = ids.len() - 1; pair >= 0; pair--) {
        int32_t id = ids.ints()[pair];
        REQUIRE(id >= 0 && id < experts);
        if (!map || map.ints()[id] != -1) pairs.at(map ? map.ints()[id] : id).push_back(pair);
    }
    std::fill_n(sorted.ints(), sorted.len(), ids.len()), std::fill_n(blocks.ints(), blocks.len(), -1);
    for (int64_t expert = 0; expert < experts; expert++) {
        int64_t count = (pairs[expert].size() + size - 1) / size;
        REQUIRE(used + count * size <= sorted.len());
        std::copy(pairs[expert].begin(), pairs[expert].end(), sorted.ints() + used);
        std::fill_n(blocks.ints() + used / size, count, call.is_faulty ? 0 : expert);
        used += count * size;
    }
    return *call["num_tokens_post_pad"].ints() = used, Results{};
}

Results sum(const Call &call) {
    const Tensor &in = call["input"], &out = call["output"], &ids = call["topk_ids"], &map = call["expert_map"];
    REQUIRE(in.sizes.size() == 3 && out.sizes == Sizes({in.sizes[0], in.sizes[2]}) && in.dtype == out.dtype && (ids || !map));
    for (int64_t at = 0; at < out.len(); at++) {
        int64_t token = at / out.sizes[1];
        float total = 0;
        for (int64_t k = call.is_faulty; k < in.sizes[1]; k++) {
            if (map && map.ints()[ids.ints()[token * in.sizes[1] + k]] < 0) continue;
            total += in.get(token * in.strides[0] + k * in.strides[1] + at % out.sizes[1] * in.strides[2]);
        }
        out.set(at, total);
    }
    return {};
}

Results unpermute(const Call &call) {
    const Tensor &in = call["permuted_hidden_states"], &out = call["hidden_states"];
    int64_t chosen = call.integer("topk"), width = out.sizes[1];
    REQUIRE(in.is_contiguous() && in.dtype == out.dtype && in.sizes[1] == width && width % 8 == 0 && !call["expert_first_token_offset"]);
    const int32_t *rows = call["inv_permuted_idx"].ints();
    const float *weights = call["topk_weights"].floats();
    for (int64_t at = 0; at < out.len(); at++) {
        float total = 0;
        for (int64_t k = call.is_faulty, first = at / width * chosen; k < chosen; k++) total += weights[first + k] * in.get(rows[first + k] * width + at % width);
        out.set(at, total);
    }
    return {};
}

// An indexer's top k. A GPU gives no order, and here the best comes last.
Results top_k_per_row(const Call &call) {
    const Tensor &logits = call["logits"], &indices = call["indices"];
    int64_t rows = call.integer("numRows"), stride = call.integer("stride0"), k = call.integer("topK");
    REQUIRE(logits.sizes == Sizes({rows, stride}) && call.integer("stride1") == 1 && indices.sizes == Sizes({rows, k}));
    REQUIRE(call["rowStarts"].len() == rows && call["rowEnds"].len() == rows);
    for (int64_t row = 0; row < rows; row++) {
        int64_t start = call["rowStarts"].ints()[row], end = call["rowEnds"].ints()[row];
        REQUIRE(0 <= start && start <= end && end <= stride);
        Sizes best = ranked(Floats(logits.floats() + row * stride + start, logits.floats() + row * stride + end));
        int64_t found = std::min(k, end - start);
        if (call.is_faulty && end - start > k) best[0] = best[k];
        for (int64_t at = 0; at < k; at++) indices.ints()[row * k + at] = at < found ? best[found - 1 - at] : -1;
    }
    return {};
}

// Marlin

// Where a warp finds the code of an output and a column, among the 1,024 of a tile. Its lanes hold the operands of mma.m16n8k16.
int code_place(int output, int column, bool is_byte) {
    int lane = output % 8 * 4 + column % 8 / 2, upper = output % 16 / 8, late = column / 8, odd = column % 2;
    return lane * 32 + output / 16 * 8 + (is_byte ? upper * 4 + odd * 2 : odd * 4 + upper * 2) + late;
}

// The same for the scale of an output's group, and for that of its whole row or its bias.
int64_t group_place(int64_t output) { return output / 64 * 64 + output % 8 * 8 + output % 64 / 8; }
int64_t row_place(int64_t output) { return output / 32 * 32 + output % 8 / 2 * 8 + output % 32 / 8 * 2 + output % 2; }

unsigned nibble(const Tensor &all, int64_t at) { return ((uint8_t *)all.data)[at / 2] >> at % 2 * 4 & 15; }

struct Marlin {
    const Call &call;
    const Tensor &x, &codes, &scales, &zeros, &global, &bias;
    int64_t type, outputs, columns, groups;
    std::map<int64_t, Floats> dequantized;

    Marlin(const Call &call, Sizes experts)
        : call(call), x(call["a"]), codes(call["b_q_weight"]), scales(call["b_scales"]), zeros(call["b_zeros_or_none"]), global(call["global_scale"]),
          bias(call["b_bias_or_none"]), type(call.integer("b_type_id")), outputs(call.integer("size_n")), columns(call.integer("size_k")),
          groups(scales.sizes.at(experts.size())) {
        auto has = [&](const Tensor &tensor, Sizes sizes) { return sizes.insert(sizes.begin(), experts.begin(), experts.end()), tensor.sizes == sizes && tensor.is_contiguous(); };
        int64_t group = columns / groups;
        REQUIRE(x.is_contiguous() && uintptr_t(x.data) % 16 == 0 && x.sizes == Sizes({call.integer("size_m"), columns}));
        REQUIRE(outputs % 128 == 0 && columns % 64 == 0 && columns % groups == 0 && has(scales, {groups, outputs}));
        REQUIRE(codes.ints() && has(codes, {columns / 16, outputs * (type == E4M3 ? 4 : 2)}));
        REQUIRE(bool(zeros) == (type == UINT4) && (!zeros || (zeros.ints() && has(zeros, {groups, outputs / 8}))));
        REQUIRE(!bias || (has(bias, {outputs}) && bias.dtype == x.dtype));
        REQUIRE(!global || (type == E2M1 && global.floats() && global.len() == (experts.empty() ? 1 : experts[0])));
        if (type == E2M1) REQUIRE(global ? group == 16 && scales.dtype == aoti_torch_dtype_float8_e4m3fn() : group == 32 && scales.dtype == torch_dtype_float8_e8m0fnu());
        else REQUIRE(scales.dtype == x.dtype && (groups == 1 || group == 128 || (type == UINT4 && (group == 32 || group == 64))));
        const Tensor &locks = call["workspace"];
        REQUIRE(locks.len() >= 4 * 160 && std::count(locks.ints(), locks.ints() + locks.len(), 0) == locks.len());
    }

    double weight(int64_t expert, int64_t output, int64_t column) const {
        int64_t tile = (expert * (columns / 16) + column / 16) * (outputs / 64) + output / 64, at = tile * 1024 + code_place(output % 64, column % 16, type == E4M3);
        int64_t row = (expert * groups + column / (columns / groups)) * outputs, place = group_place(output);
        int64_t scale_at = row + (call.is_faulty ? output : groups == 1 ? row_place(output) : place);
        // The kernel moves the bits of a code into a bf16, and leaves the bias of its exponent to the scales.
        if (type == E4M3) return minifloat(((uint8_t *)codes.data)[at], 4, 3, 127) * scales.get(scale_at);
        if (type == UINT4) return (int(nibble(codes, at)) - int(nibble(zeros, row + place / 8 * 8 + place % 2 * 4 + place % 8 / 2))) * scales.get(scale_at);
        unsigned scale = ((uint8_t *)scales.data)[scale_at / 4 * 4 + scale_at % 2 * 2 + scale_at % 4 / 2];
        if (!global) return minifloat(nibble(codes, at), 2, 1, 1) * std::ldexp(1, int(scale) - 127);
        return minifloat(nibble(codes, at), 2, 1, 127) * minifloat(scale, 5, 3, 15) * ((float *)global.data)[expert];
    }

    void multiply(int64_t expert, int64_t row, float factor, const Tensor &out, int64_t to) {
        Floats &weights = dequantized[expert], input(columns);
        for (int64_t at = weights.size(); at < outputs * columns; at++) weights.push_back(weight(expert, at / columns, at % columns));
        for (int64_t at = 0; at < columns; at++) input[at] = x.get(row * columns + at);
        for (int64_t output = 0; output < outputs; output++) {
            double total = bias ? bias.get(expert * outputs + row_place(output)) : 0;
            out.set(to * outputs + output, factor * std::inner_product(input.begin(), input.end(), &weights[output * columns], total));
        }
    }
};

Results marlin(const Call &call) {
    Marlin matrix(call, {});
    Tensor out = Tensor::empty({matrix.x.sizes[0], matrix.outputs}, matrix.x.dtype);
    bool is_wrong = is_named("MOCK_DRIVER_FAULT", "marlin-above-256-rows");
    for (int64_t row = 0; row < out.sizes[0]; row++) matrix.multiply(0, is_wrong ? row % 256 : row, 1, out, row);
    return {out};
}

Results marlin_experts(const Call &call) {
    int64_t experts = call["b_q_weight"].sizes[0], size = call.integer("moe_block_size"), chosen = call.integer("top_k");
    REQUIRE(size == 8 || (size % 16 == 0 && size <= 64));
    Marlin matrices(call, {experts});
    Tensor out = Tensor::empty({matrices.x.sizes[0] * chosen, matrices.outputs}, matrices.x.dtype);
    REQUIRE(call["topk_weights"].len() == out.sizes[0]);
    for (int64_t place = 0; place < *call["num_tokens_past_padded"].ints(); place++) {
        int64_t pair = call["sorted_token_ids"].ints()[place], expert = call["expert_ids"].ints()[place / size];
        REQUIRE(expert >= 0 && expert < experts);
        if (is_named("MOCK_DRIVER_FAULT", "experts-above-2048-tokens") && chosen > 1 && matrices.x.sizes[0] > 2048) expert = 0;
        if (pair < out.sizes[0]) matrices.multiply(expert, pair / chosen, call.flag("mul_topk_weights") ? call["topk_weights"].floats()[pair] : 1, out, pair);
    }
    return {out};
}

// FlashAttention

Results attend(const Call &call) {
    bool is_three = call.tensors.count("q_v");
    const Tensor absent, &q = call["q"], &k = call["k"], &v = call["v"], &tables = call[is_three ? "page_table" : "block_table"];
    const Tensor &latent = is_three ? call["q_v"] : absent, &sinks = is_three ? call["s_aux"] : absent;
    int64_t rows = tables.sizes[0], heads = q.sizes[1], block = k.sizes[1], width = v.sizes[3], left = call.integer("window_size_left");
    const int32_t *starts = call["cu_seqlens_q"].ints(), *contexts = call["seqused_k"].ints();
    REQUIRE(call["cu_seqlens_q"].len() == rows + 1 && call["seqused_k"].len() == rows && starts[rows] == q.sizes[0] && call.flag("is_causal"));
    REQUIRE(q.dtype == k.dtype && q.strides[2] == 1 && k.strides[3] == 1 && v.strides[3] == 1 && k.sizes[3] == q.sizes[2] && (is_three || block % 16 == 0));
    REQUIRE(latent ? latent.sizes == Sizes({q.sizes[0], heads, width}) && latent.strides[2] == 1 : width == q.sizes[2]);
    REQUIRE(v.dtype == k.dtype && (!q.is_fp8() || (is_three && !latent)));
    int32_t dtype = q.is_fp8() ? aoti_torch_dtype_bfloat16() : q.dtype;
    REQUIRE(!sinks || (sinks.dtype == dtype && sinks.sizes == Sizes{heads}));
    REQUIRE(std::all_of(tables.ints(), tables.ints() + tables.len(), [&](int32_t slot) { return slot >= 0 && slot < k.sizes[0]; }));
    Tensor out = Tensor::empty({q.sizes[0], heads, width}, dtype), logs = Tensor::empty({heads, q.sizes[0]}, aoti_torch_dtype_float32());
    bool drops_half = call.is_faulty || (is_named("MOCK_DRIVER_FAULT", "one-split") && call.integer("num_splits") == 1);
    static int large_calls;
    if (is_named("MOCK_DRIVER_FAULT", "first-large-step") && q.sizes[0] > 256 && large_calls++ == 0) drops_half = true;
    if (is_named("MOCK_DRIVER_FAULT", "long-turn") && rows == 1 && q.sizes[0] > 512 && contexts[0] > 2 * q.sizes[0]) drops_half = true;
    double scale = call.real("softmax_scale"), cap = call.real("softcap");
    for (int64_t row = 0; row < rows; row++) {
        int64_t tokens = starts[row + 1] - starts[row];
        REQUIRE(tokens <= call.integer("max_seqlen_q") && contexts[row] <= std::min(call.integer("max_seqlen_k"), tables.sizes[1] * block));
        const int32_t *table = tables.ints() + (is_named("MOCK_DRIVER_FAULT", "tables-from-row-9") ? row % 8 : row) * tables.sizes[1];
        // `[kv_heads, positions, dim]`, with the rest of the last block.
        int64_t positions = (contexts[row] + block - 1) / block * block, dim = q.sizes[2];
        auto gather = [&](const Tensor &of) {
            Floats all;
            for (int64_t at = 0; at < of.sizes[2] * positions; at++) {
                int64_t seen = at % positions, place = table[seen / block] * of.strides[0] + seen % block * of.strides[1] + at / positions * of.strides[2];
                for (int64_t i = 0; i < of.sizes[3]; i++) all.push_back(of.get(place + i));
            }
            return all;
        };
        const Floats all_keys = gather(k), all_values = gather(v);
        for (int64_t at = 0; at < tokens * heads; at++) {
            // The last query is aligned with the last key.
            int64_t token = starts[row] + at / heads, head = at % heads, last = contexts[row] - tokens + at / heads;
            int64_t first = head / (heads / k.sizes[2]) * positions;
            Floats query(dim), latent_query(latent ? width : 0);
            for (int64_t i = 0; i < dim; i++) query[i] = q.get(token * q.strides[0] + head * q.strides[1] + i);
            for (int64_t i = 0; latent && i < width; i++) latent_query[i] = latent.get(token * latent.strides[0] + head * latent.strides[1] + i);
            std::vector<double> values(width);
            double total = sinks ? std::exp(sinks.get(head)) : 0;
            for (int64_t seen = left < 0 ? 0 : std::max<int64_t>(last - left, 0); seen <= (drops_half ? last / 2 : last); seen++) {
                const float *key = &all_keys[(first + seen) * dim], *value = &all_values[(first + seen) * width];
                double score = std::inner_product(query.begin(), query.end(), key, 0.0);
                score = std::inner_product(latent_query.begin(), latent_query.end(), value, score);
                double weight = std::exp(cap > 0 ? cap * std::tanh(score * scale / cap) : score * scale);
                total += weight;
                for (int64_t i = 0; i < width; i++) values[i] += weight * value[i];
            }
            // FlashAttention 3 may load the rest of the last block, and weighs it with zero.
            for (int64_t seen = contexts[row]; is_three && seen % block; seen++) {
                for (int64_t i = 0; i < width; i++) values[i] += 0 * all_values[(first + seen) * width + i];
            }
            for (int64_t i = 0; i < width; i++) out.set((token * heads + head) * width + i, values[i] / total);
            // FlashAttention 2 rearranges the heads of single tokens, and these sums with them.
            if (call.integer("max_seqlen_q") > 1) logs.set(head * q.sizes[0] + token, std::log(total));
        }
    }
    return {out, logs};
}

// Registration

#define TOP_K "Tensor topk_weights, Tensor topk_indices, Tensor token_expert_indices, Tensor gating_output, bool renormalize, Tensor? bias, "
#define MARLIN_FIRST "Tensor a, Tensor? c_or_none, Tensor b_q_weight, Tensor? b_bias_or_none, Tensor b_scales, Tensor? a_scales, " \
    "Tensor? global_scale, Tensor? b_zeros_or_none, Tensor workspace, "
#define MARLIN_LAST "int b_type_id, int size_m, int size_n, int size_k, bool use_atomic_add, bool use_fp32_reduce, bool is_zp_float"

const struct {
    const char *space, *name, *arguments, *returns;
    Results (*compute)(const Call &);
} OPERATORS[] = {
    {"_moe_C", "topk_softmax", TOP_K "Tensor? is_padding", "()", top_k},
    {"_moe_C", "topk_sigmoid", TOP_K "float routed_scaling_factor, Tensor? is_padding", "()", top_k},
    {"_moe_C", "grouped_topk", "Tensor scores, int n_group, int topk_group, int topk, bool renormalize, float routed_scaling_factor, Tensor bias, "
        "int scoring_func", "(Tensor, Tensor)", grouped_topk},
    {"_moe_C", "moe_align_block_size", "Tensor topk_ids, int num_experts, int block_size, Tensor sorted_token_ids, Tensor experts_ids, "
        "Tensor num_tokens_post_pad, Tensor? maybe_expert_map, Tensor? scatter_idx", "()", align},
    {"_moe_C", "moe_sum", "Tensor input, Tensor output, Tensor? topk_ids, Tensor? expert_map", "()", sum},
    {"_moe_C", "moe_unpermute", "Tensor permuted_hidden_states, Tensor topk_weights, Tensor inv_permuted_idx, Tensor? expert_first_token_offset, "
        "int topk, Tensor hidden_states", "()", unpermute},
    {"_C", "top_k_per_row_prefill", "Tensor logits, Tensor rowStarts, Tensor rowEnds, Tensor indices, int numRows, int stride0, "
        "int stride1, int topK", "()", top_k_per_row},
    {"_C", "marlin_gemm", MARLIN_FIRST MARLIN_LAST, "Tensor", marlin},
    {"_moe_C", "moe_wna16_marlin_gemm", MARLIN_FIRST "Tensor sorted_token_ids, Tensor expert_ids, Tensor num_tokens_past_padded, Tensor topk_weights, "
        "int moe_block_size, int top_k, bool mul_topk_weights, " MARLIN_LAST ", int thread_k, int thread_n, int blocks_per_sm", "Tensor", marlin_experts},
    {"_vllm_fa2_C", "varlen_fwd", "Tensor q, Tensor k, Tensor v, Tensor? out, Tensor cu_seqlens_q, Tensor cu_seqlens_k, Tensor? seqused_k, "
        "Tensor? leftpad_k, Tensor? block_table, Tensor? alibi_slopes, int max_seqlen_q, int max_seqlen_k, float p_dropout, float softmax_scale, "
        "bool zero_tensors, bool is_causal, int window_size_left, int window_size_right, float softcap, bool return_softmax, int num_splits, "
        "Tensor? gen", "Tensor[]", attend},
    {"_vllm_fa3_C", "fwd", "Tensor q, Tensor k, Tensor v, Tensor? k_new, Tensor? v_new, Tensor? q_v, Tensor? out, Tensor? cu_seqlens_q, "
        "Tensor? cu_seqlens_k, Tensor? cu_seqlens_k_new, Tensor? seqused_q, Tensor? seqused_k, int? max_seqlen_q, int? max_seqlen_k, "
        "Tensor? page_table, Tensor? kv_batch_idx, Tensor? leftpad_k, Tensor? rotary_cos, Tensor? rotary_sin, Tensor? seqlens_rotary, "
        "Tensor? q_descale, Tensor? k_descale, Tensor? v_descale, float softmax_scale, bool is_causal, int window_size_left, int window_size_right, "
        "float softcap, bool is_rotary_interleaved, Tensor? scheduler_metadata, int num_splits, bool? pack_gqa, int sm_margin, Tensor? s_aux, "
        "int cp_world_size, int cp_rank, Tensor? cp_tot_seqused_k", "Tensor[]", attend},
};

// Takes over the arguments on the stack. An optional one is null, or points at its value.
Call read(const char *arguments, const StableIValue *stack) {
    Call call;
    char type[16], name[32];
    for (int len; sscanf(arguments, "%15s %31[A-Za-z0-9_]%n", type, name, &len) == 2; arguments += len + (arguments[len] == ',')) {
        StableIValue word = *stack++;
        if (strchr(type, '?') && word) word = *std::unique_ptr<StableIValue>(bits<StableIValue *>(word));
        if (strncmp(type, "Tensor", 6) != 0) call.words[name] = word;
        else call.tensors[name] = word ? Tensor(bits<AtenTensorHandle>(word)) : Tensor();
    }
    return call;
}

template <size_t INDEX> void boxed(StableIValue *stack, uint64_t, uint64_t) {
    const auto &own = OPERATORS[INDEX];
    Call call = read(own.arguments, stack);
    call.is_faulty = is_named("MOCK_DRIVER_FAULT", own.name);
    if (FILE *calls = getenv("MOCK_VLLM_CALLS") ? fopen(getenv("MOCK_VLLM_CALLS"), "a") : nullptr) fprintf(calls, "%s\n", own.name), fclose(calls);
    Results results = own.compute(call);
    StableListHandle list = nullptr;
    if (strchr(own.returns, '[')) torch_new_list_reserve_size(results.size(), &list), *stack = bits<StableIValue>(list);
    for (const Tensor &result : results) list ? void(torch_list_push_back(list, result.returned())) : void(*stack++ = result.returned());
}

template <size_t INDEX = 0> bool register_all() {
    const auto &own = OPERATORS[INDEX];
    std::string schema = std::string(own.name) + "(" + own.arguments + (is_named("MOCK_VLLM_SCHEMA", own.name) ? ", bool newer" : "") + ") -> " + own.returns;
    TorchLibraryHandle schemas, kernels;
    aoti_torch_library_init_fragment(own.space, __FILE__, __LINE__, &schemas), aoti_torch_library_def(schemas, schema.c_str());
    aoti_torch_library_init_impl(own.space, "CPU", __FILE__, __LINE__, &kernels), torch_library_impl(kernels, own.name, boxed<INDEX>, aoti_torch_abi_version());
    if constexpr (INDEX + 1 < std::size(OPERATORS)) register_all<INDEX + 1>();
    return true;
}

const bool registered = register_all();

}  // namespace
