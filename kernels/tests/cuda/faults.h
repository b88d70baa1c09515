// Faults that make a kernel of the mock driver slightly wrong, by changing the arguments of its launch. Streams must run at once.

#include <algorithm>
#include <deque>
#include <string>
#include <vector>

class Tampered {
    void **args;
    // What the changed arguments point to.
    std::deque<std::vector<unsigned long long>> memory;

    // A copy that replaces the argument, because the caller may pass its own to the next kernel too.
    template <class T> T &arg(int index) {
        T *own = (T *)memory.emplace_back(1).data();
        *own = *(T *)args[index];
        return args[index] = own, *own;
    }

    // Points an argument to a copy of its numbers.
    template <class T> T *copy(int index, size_t count) {
        T *own = (T *)memory.emplace_back(count).data();
        std::copy_n(arg<T *>(index), count, own);
        return arg<T *>(index) = own;
    }

    // Each token has its first position, its end, the length of a part, and two numbers for its run.
    void contexts(const std::string &fault, int index, unsigned tokens) {
        unsigned *context = copy<unsigned>(index, 5 * tokens);
        for (; tokens--; context += 5) {
            unsigned &begin = context[0], &end = context[1];
            if (fault == "first-128") end = std::min(end, begin + 128);
            if (fault == "first-8000") end = std::min(end, begin + 8000);
            if (fault == "newest-token" && end - begin > 1) end--;
            if (fault == "short-window" && begin > 0 && end - begin > 1) begin++;
        }
    }

    void attend(const std::string &fault, unsigned tokens) {
        contexts(fault, 5, tokens);
        if (fault == "softmax-scale") arg<float>(6) *= 1.1f;
        if (fault == "no-softcap") arg<float>(7) = 0.0f;
        // As if a slot's offset overflowed.
        if (size_t count = size_t{tokens} * arg<unsigned>(4); fault == "slot-1024" && count) {
            unsigned *slots = copy<unsigned>(3, count);
            std::for_each(slots, slots + count, [](unsigned &slot) { slot %= 1024; });
        }
    }

    // The last row gets the expert of the first.
    void experts(int index) {
        unsigned rows = arg<unsigned>(3);
        if (!arg<void *>(index)) return;
        long long *experts = copy<long long>(index, rows);
        experts[rows - 1] = experts[0];
    }

    // Only steps beyond the matvec kernel dequantise experts. The rows of a matrix follow three addresses and the format.
    void first_expert() {
        unsigned outputs = ((unsigned *)args[0])[7], count = arg<unsigned>(3);
        arg<unsigned>(2) = 0;
        if (!arg<void *>(1)) return;
        long long *rows = copy<long long>(1, count);
        std::for_each(rows, rows + count, [=](long long &row) { row %= outputs; });
    }

    // A field of an argument that is a struct of `bytes`.
    template <class T> T &field(int index, size_t bytes, size_t offset) {
        char *own = (char *)memory.emplace_back(bytes).data();
        std::copy_n((char *)args[index], bytes, own);
        return args[index] = own, *(T *)(own + offset);
    }

    // The structs are those of entries.cuh and entries.cu.
    void sparse(const std::string &fault, const std::string &kernel) {
        auto seen = [&](size_t offset) -> unsigned & { return field<unsigned>(0, 120, offset); };
        bool reads = kernel == "sparse_attend" || kernel == "sparse_pages";
        if (fault == "one-index-head-less" && kernel == "index_scores") {
            unsigned heads = arg<unsigned>(4);
            size_t count = size_t{heads} * field<unsigned>(1, 16, 8);
            float *weights = copy<float>(3, count);
            for (size_t at = heads - 1; at < count; at += heads) weights[at] = 0;
        }
        if (fault == "unchosen" && reads) field<void *>(0, 120, 96) = nullptr;
        if (fault == "short-window" && reads && seen(112) > 1) seen(112)--;
        if (fault == "no-sinks" && kernel == "sparse_attend") arg<void *>(5) = nullptr;
        if (fault == "first-part" && kernel == "sparse_merge") arg<unsigned>(1) = 1;
        if (fault == "next-position" && kernel == "sparse_finish") field<int>(1, 64, 44)++;
        if (fault == "first-vector" && kernel == "sparse_finish" && field<void *>(6, 48, 0)) field<size_t>(2, 24, 8) = 0;
        if (fault == "no-norm-bias" && kernel == "sparse_finish") field<void *>(1, 64, 8) = nullptr;
        if (fault == "no-gates" && kernel == "sparse_pool") arg<void *>(2) = nullptr;
    }

public:
    // `y` and `z` are sides of the grid. This must live until the kernel has run.
    Tampered(const std::string &fault, const std::string &kernel, unsigned y, unsigned z, void **args) : args(args) {
        if (fault.empty()) return;
        auto is = [&](const char *name, const char *of) { return fault == name && kernel == of; };
        if (kernel.rfind("attend", 0) == 0) attend(fault, z);
        sparse(fault, kernel);
        if (kernel == "merge") contexts(fault, 2, y);
        if (is("misaligned", "add_norm")) arg<char *>(0) += 1;
        if (is("beyond-the-end", "gather")) arg<char *>(4) += 64;
        if (is("other-stream-eps", "stream_weights")) arg<float>(3) = 0.1f;
        if (is("no-router-bias", "route_softplus")) arg<void *>(3) = nullptr;
        if (is("no-sinks", "merge")) arg<void *>(3) = nullptr;
        if (is("no-qk-norm", "split")) arg<void *>(1) = nullptr;
        if (is("no-rope", "split")) arg<void *>(3) = nullptr;
        if (is("no-residual", "add_norm")) arg<void *>(2) = nullptr;
        if (is("other-activation", "gated_activation")) arg<unsigned>(4) ^= 1;
        if (is("one-wrong-expert", "expert_matvec")) experts(1);
        if (is("one-wrong-expert", "packed_matvec")) experts(2);
        if (is("first-expert-only", "dequantize")) first_expert();
        if (is("other-decay", "delta_rule") || is("other-decay", "mamba_scan")) arg<void *>(2) = arg<void *>(3);
    }
};
