// Copies between the node's memory and a pool whose slots differ from the host's: that of a rank that holds only some layers, heads or
// parts of a recurrent state, that of a model whose caches take several pages on the host, or one with sliding windows.
//
// A table says where each run of a device slot is in the host's pages. `spans` are those of spill.cu.

struct Run {
    // Offsets from the start of a slot, and of a page.
    u64 device, host, bytes;
    // Bytes of one entry, where entries lie one after another; 0 for a run that is copied whole or not at all.
    u64 entry_bytes;
    // The block's index of the run's first entry, and the tokens that complete an entry, or that a span needs to copy a whole run.
    u64 first_entry, tokens_per_entry;
    // Which of its slot's pages it is in, and whether that is a window slot.
    u64 page, windowed;
};

// The slots of one kind: of windowed caches, or of the others.
struct Slots {
    u8 *cells;
    u64 slot_bytes;
    // `page_count` of the host's pages for each slot.
    const u32 *pages;
    u64 page_count;
};

__device__ __forceinline__ u64 on_host(const Slots &slots, u32 slot, const Run &run, u64 page_bytes) {
    return slots.pages[slot * slots.page_count + run.page] * page_bytes + run.host;
}

template <class T> __device__ __forceinline__ void copy_as(u8 *to, const u8 *from, u64 bytes) {
    for (u64 at = threadIdx.x; at < bytes / sizeof(T); at += blockDim.x) ((T *)to)[at] = ((const T *)from)[at];
}

// By one block of threads, in the widest unit that the addresses and the length allow.
__device__ __forceinline__ void copy_run(u8 *to, const u8 *from, u64 bytes) {
    u64 bits = (u64)to | (u64)from | bytes;
    if (bits % 16 == 0) copy_as<Vector>(to, from, bytes);
    else if (bits % 4 == 0) copy_as<u32>(to, from, bytes);
    else copy_as<u8>(to, from, bytes);
}

// The bytes of a run that a block's first `tokens` tokens complete.
__device__ __forceinline__ u64 completed(const Run &run, u32 tokens) {
    u64 entries = tokens / (u32)run.tokens_per_entry;
    u64 bytes = entries > run.first_entry ? (entries - run.first_entry) * run.entry_bytes : 0;
    return bytes < run.bytes ? bytes : run.bytes;
}

// What a step has written of one layer, whose runs `runs` are. Spans name full slots, and `window_of` has the window slot of each.
extern "C" __global__ void spill_runs(Slots full, Slots windows, const u32 *window_of, u8 *host, u64 page_bytes, const u32 *spans,
                                      u32 count, const Run *runs, u32 run_count) {
    for (u32 item = blockIdx.x; item < count * run_count; item += gridDim.x) {
        const u32 *span = spans + 3 * (item / run_count);
        Run run = runs[item % run_count];
        if (!run.entry_bytes && span[2] < run.tokens_per_entry) continue;
        u64 skipped = completed(run, span[1]), bytes = run.entry_bytes ? completed(run, span[1] + span[2]) - skipped : run.bytes;
        Slots slots = run.windowed ? windows : full;
        u32 slot = run.windowed ? window_of[span[0]] : span[0];
        copy_run(host + on_host(slots, slot, run, page_bytes) + skipped, slots.cells + slot * slots.slot_bytes + run.device + skipped, bytes);
    }
}

// One slot, from the host's pages.
extern "C" __global__ void load_runs(Slots slots, u32 slot, u32 windowed, const u8 *host, u64 page_bytes, const Run *runs, u32 run_count) {
    for (u32 item = blockIdx.x; item < run_count; item += gridDim.x) {
        Run run = runs[item];
        if (run.windowed != windowed) continue;
        copy_run(slots.cells + slot * slots.slot_bytes + run.device, host + on_host(slots, slot, run, page_bytes), run.bytes);
    }
}

// One layer of `count` blocks, each of which is a slot of the host and a page of the pool. `runs` are the layer's: offsets from those
// two, and a length. A prefetch takes all layers at once: its pages are whole slots, with one run.
extern "C" __global__ void load_layer(u8 *cells, u64 page_bytes, const u8 *host, u64 host_slot_bytes, const u32 *blocks, u32 count,
                                      const u64 *runs, u32 run_count) {
    for (u64 item = blockIdx.x; item < (u64)count * run_count; item += gridDim.x) {
        const u32 *block = blocks + 2 * (item / run_count);
        const u64 *run = runs + 3 * (item % run_count);
        copy_run(cells + block[1] * page_bytes + run[1], host + block[0] * host_slot_bytes + run[0], run[2]);
    }
}

// The `runs` of one layer, or of all, for the `count` slots in `list`, which are of one kind.
extern "C" __global__ void load_layer_runs(Slots slots, const u32 *list, u32 count, u32 windowed, const u8 *host, u64 page_bytes,
                                           const Run *runs, u32 run_count) {
    for (u64 item = blockIdx.x; item < (u64)count * run_count; item += gridDim.x) {
        Run run = runs[item % run_count];
        if (run.windowed != windowed) continue;
        u32 slot = list[item / run_count];
        copy_run(slots.cells + slot * slots.slot_bytes + run.device, host + on_host(slots, slot, run, page_bytes), run.bytes);
    }
}
