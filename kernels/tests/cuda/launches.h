// Calls a kernel by its name, with pointers to its arguments, as a driver does. Compiled after the text.

#include <tuple>
#include <utility>

struct Launch {
    unsigned x, y, z, threads, backwards;
};

// A driver with streams sets this, to run launches later.
extern "C" {
void (*enqueue)(std::function<void()>);
}

// The arguments are copied, as a driver does.
template <class... Args, size_t... I> static auto call(void (*kernel)(Args...), void **args, std::index_sequence<I...>) {
    return [kernel, values = std::make_tuple(*(Args *)args[I]...)] { std::apply(kernel, values); };
}

template <class... Args> static bool launch(const Launch &how, void (*kernel)(Args...), void **args) {
    auto body = call(kernel, args, std::index_sequence_for<Args...>());
    auto work = [=] { processor::launch({how.x, how.y, how.z}, how.threads, how.backwards != 0, body); };
    enqueue ? enqueue(work) : work();
    return true;
}

// Whether there is such a kernel.
extern "C" bool run(const char *name, Launch how, void **args) {
#define KERNEL(kernel) \
    if (strcmp(name, #kernel) == 0) return launch(how, kernel, args);
#ifdef PACKED
    KERNEL(packed_matvec)
    KERNEL(dequantize)
    KERNEL(quantize_fp8)
#elif defined(SAMPLE_THREADS)
    KERNEL(sample)
    KERNEL(edit_logits)
    KERNEL(top_logprobs)
    KERNEL(add_norm)
    KERNEL(gated_activation)
    KERNEL(sinkhorn)
    KERNEL(route_softplus)
    KERNEL(stream_weights)
    KERNEL(latent_split)
    KERNEL(latent_rotate)
    KERNEL(expert_matvec)
    KERNEL(gather_rows)
#elif defined(INDEX_DIM)
    KERNEL(index_scores)
#elif defined(ALIGNED) && !defined(GROUP_MAX)
    KERNEL(sparse_attend)
    KERNEL(sparse_merge)
#elif defined(ELEMENT_BYTES) && !defined(GROUP_MAX)
    KERNEL(sparse_finish)
    KERNEL(sparse_pool)
    KERNEL(sparse_pages)
#elif defined(DELTA_THREADS)
    KERNEL(delta_conv)
#if MAMBA
    KERNEL(mamba_scan)
    KERNEL(mamba_norm)
#else
    KERNEL(delta_rule)
#endif
#else
    KERNEL(scatter)
    KERNEL(split)
    KERNEL(gather)
    KERNEL(spill)
    KERNEL(spill_runs)
    KERNEL(load_runs)
    KERNEL(load_layer)
    KERNEL(load_layer_runs)
#endif
#if defined(GROUP_MAX) && defined(WARPS)
    KERNEL(attend_drafts)
#endif
#ifdef ATTEND
    if (strncmp(name, "attend", 6) == 0) return launch(how, ATTEND, args);
    KERNEL(merge)
#elif defined(GROUP_MAX) && defined(WARPS)
    KERNEL(attend_latent)
    KERNEL(merge)
#endif
    return false;
}
