// The regions of global memory, and the history by which races are found.

#include "memory.h"

#include <map>
#include <mutex>

namespace {

std::mutex regions_lock;
// By their ends. Never destroyed, because libraries free memory at exit.
auto &regions = *new std::map<u64, Region>;

// Whether no barrier orders an earlier access before one of `thread`. Blocks have no barrier in common.
bool races(const Warp &warp, u32 thread, Access earlier, bool is_global) {
    bool is_old = earlier.time < (is_global ? launch.start_time : warp.block->sync_time);
    if (is_old || earlier.thread == thread) return false;
    if (earlier.thread / BLOCK_THREADS_MAX != thread / BLOCK_THREADS_MAX) return true;
    return earlier.time >= (earlier.thread / 32 == thread / 32 ? warp.sync_time : warp.block->sync_time);
}

}  // namespace

void find_region(Warp &warp, const Instruction &in, u32 lane, u64 address, u32 size) {
    std::lock_guard guard(regions_lock);
    auto found = regions.upper_bound(address);
    bool is_inside = found != regions.end() && address >= found->second.start && address + size <= found->second.end;
    if (!is_inside) fault(warp, in, lane, "global address out of bounds");
    launch.region = found->second;
}

bool note_access(Warp &warp, const Instruction &in, u32 lane, const Place &place, u32 size, const u8 *written, bool is_known) {
    if (!(launch.flags & PTX_HAZARDS) || !place.states) return true;
    u32 thread = warp.first_thread + lane;
    auto is_unordered = [&](Access earlier) { return races(warp, thread, earlier, place.is_global); };

    bool was_written = true, is_race = false;
    for (u32 at = 0; at < size; at++) {
        was_written &= place.states[at] == WRITTEN;
        if (written) place.states[at] = is_known ? WRITTEN : UNWRITTEN;
        if (!place.histories) continue;

        History &history = place.histories[at];
        if (written) {
            // Two writes of the same value are no race.
            bool changes = place.bytes[at] != written[at];
            is_race |= is_unordered(history.reads[0]) || is_unordered(history.reads[1]) || (changes && is_unordered(history.write));
            history.write = {now, thread};
        } else {
            is_race |= is_unordered(history.write);
            // A read of another warp is worth more, because a barrier of this warp does not order it.
            bool keeps_other_warp = is_unordered(history.reads[1]) && history.reads[1].thread / 32 != thread / 32;
            if (history.reads[0].thread != thread && !keeps_other_warp) history.reads[1] = history.reads[0];
            history.reads[0] = {now, thread};
        }
    }
    if (is_race) hazard(warp, in, 1u << lane, place.is_global ? "race in global memory" : "race in shared memory");
    return was_written;
}

void ptx_add_region(void *start, size_t bytes, int kind) {
    Region region{u64(start), u64(start) + bytes, kind};
    if (kind == PTX_WRITTEN || kind == PTX_UNWRITTEN) {
        region.states = (u8 *)calloc(bytes, 1);
        region.histories = (History *)calloc(bytes, sizeof(History));
    }
    if (kind == PTX_WRITTEN) memset(region.states, WRITTEN, bytes);

    std::lock_guard guard(regions_lock);
    regions[region.end] = region;
}

void ptx_remove_region(void *start) {
    std::lock_guard guard(regions_lock);
    auto found = regions.upper_bound(u64(start));
    if (found == regions.end() || found->second.start != u64(start)) return;
    free(found->second.states);
    free(found->second.histories);
    regions.erase(found);
}
