// Copies between the node's memory and a pool whose slots differ from the host's: that of a rank that holds only some layers, heads or
// parts of a recurrent state, or that of a model whose caches take several pages on the host.
//
// A table says where each run of a device slot is in a host slot. `homes` and `spans` are those of spill.cu.

struct Run {
    // Offsets from the start of a slot.
    u64 device, host, bytes;
    // Bytes of one entry, where entries lie one after another; 0 for a run that is copied whole or not at all.
    u64 entry_bytes;
    // The block's index of the run's first entry, and the tokens that complete an entry, or that a span needs to copy a whole run.
    u64 first_entry, tokens_per_entry;
};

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

// What a step has written of one layer, whose runs `runs` are.
extern "C" __global__ void spill_runs(const u8 *cells, u8 *host, u64 slot_bytes, u64 host_slot_bytes, const u32 *spans, u32 count,
                                      const u32 *homes, const Run *runs, u32 run_count) {
    for (u32 item = blockIdx.x; item < count * run_count; item += gridDim.x) {
        const u32 *span = spans + 3 * (item / run_count);
        Run run = runs[item % run_count];
        if (!run.entry_bytes && span[2] < run.tokens_per_entry) continue;
        u64 skipped = completed(run, span[1]), bytes = run.entry_bytes ? completed(run, span[1] + span[2]) - skipped : run.bytes;
        copy_run(host + homes[span[0]] * host_slot_bytes + run.host + skipped, cells + span[0] * slot_bytes + run.device + skipped, bytes);
    }
}

// One slot, from its host slot.
extern "C" __global__ void load_runs(u8 *slot, const u8 *host_slot, const Run *runs, u32 run_count) {
    for (u32 item = blockIdx.x; item < run_count; item += gridDim.x) {
        Run run = runs[item];
        copy_run(slot + run.device, host_slot + run.host, run.bytes);
    }
}
