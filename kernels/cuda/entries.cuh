// What the kernels of sparse attention share: caches of single vectors in the pool, and which of their entries a token sees.
// With the macro FP8_CELLS, entries hold FP8 in place of ELEMENT.

#ifdef FP8_CELLS
struct Cached {
    u8 bits;
};
__device__ __forceinline__ float number(Cached x) { return from_fp8(x.bits); }
__device__ __forceinline__ void put(Cached *to, float x) { to->bits = to_fp8(x); }
#else
typedef ELEMENT Cached;
#endif

constexpr int THREADS = 128, WARPS = THREADS / 32;
// The score of a hidden entry. It is finite, so that the difference of two is a number.
constexpr float NOTHING = -1e30f;

// The tokens of a launch.
struct Tokens {
    const long long *positions;
    u32 count;
    // Later tokens see no position before this one.
    u32 first_position;

    __device__ __forceinline__ u32 end(u32 token) const { return (u32)positions[token] + 1; }
    __device__ __forceinline__ u32 first(u32 token) const { return min(first_position, (u32)positions[token]); }
};

// One cache. `cells` is null if there is none.
struct Entries {
    // The first entry of slot 0.
    u8 *cells;
    u64 slot_bytes;
    // For each token, the index in `slots` of its sequence's first block.
    const int *starts;
    const int *slots;
    u32 dim;
    // Tokens of an entry.
    u32 ratio;
    u64 block_entries;

    __device__ __forceinline__ Cached *at(u32 token, u32 index) const {
        u32 block = index / (u32)block_entries, within = index % (u32)block_entries;
        return (Cached *)(cells + slots[starts[token] + block] * slot_bytes) + (u64)within * dim;
    }
};

// What the tokens attend to: their last entries of `recent`, and groups of neighbouring entries of `far`.
struct Seen {
    Entries recent, far;
    // [tokens][top_k]: the groups of each token that has more than `top_k`. Null if none has.
    const int *chosen;
    u32 top_k;
    // Entries of a group.
    u32 group;
    // A token sees the last `window` positions, or with `is_tail` those after the last multiple of it.
    u32 window, is_tail;
};

// The entries of one token, numbered from 0 to `count`.
struct Reach {
    u32 token, first, end, recent, groups, count;
    bool is_chosen;

    __device__ __forceinline__ Reach(const Seen &seen, const Tokens &tokens, u32 token)
        : token(token), first(tokens.first(token)), end(tokens.end(token)) {
        recent = seen.recent.cells ? min(seen.is_tail ? end % seen.window : seen.window, end - first) : 0;
        groups = seen.far.cells ? end / (seen.far.ratio * seen.group) : 0;
        is_chosen = seen.chosen && groups > seen.top_k;
        count = recent + (is_chosen ? seen.top_k : groups) * seen.group;
    }

    // Null for a hidden entry. Any number in `chosen` is safe, because scores that are NaN can make a top k give any.
    __device__ __forceinline__ const Cached *entry(const Seen &seen, u32 at) const {
        if (at < recent) return seen.recent.at(token, end - 1 - at);
        u32 group = (at - recent) / seen.group;
        if (is_chosen) group = (u32)seen.chosen[(u64)token * seen.top_k + group];
        if (group >= groups) return nullptr;
        u32 index = group * seen.group + (at - recent) % seen.group;
        return (index + 1) * seen.far.ratio > first ? seen.far.at(token, index) : nullptr;
    }
};
