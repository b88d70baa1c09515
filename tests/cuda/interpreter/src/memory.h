// The checks of every access to memory: alignment, bounds, unwritten bytes and races.

#pragma once

#include "machine.h"

// Where generic addresses of shared and of local memory begin.
constexpr u64 SHARED_WINDOW = 1ull << 62, LOCAL_WINDOW = 1ull << 61;

// Bytes that a lane may access. Their states and histories are null where hazards are not checked.
struct Place {
    u8 *bytes, *states;
    History *histories;
    bool is_global;

    void advance(u32 size) {
        bytes += size;
        if (states) states += size;
        if (histories) histories += size;
    }
};

// Makes the region of these bytes the launch's, or faults.
void find_region(Warp &warp, const Instruction &in, u32 lane, u64 address, u32 size);

// Notes a read, or a write of the bytes `written`, and reports a race. Returns whether all bytes had been written before.
bool note_access(Warp &warp, const Instruction &in, u32 lane, const Place &place, u32 size, const u8 *written, bool is_known);

[[gnu::always_inline]] inline Place locate(Warp &warp, const Instruction &in, u32 lane, Space space, u64 address, u32 size, bool writes) {
    if (space == GENERIC) space = address >> 32 == SHARED_WINDOW >> 32 ? SHARED : address >> 32 == LOCAL_WINDOW >> 32 ? LOCAL : GLOBAL;
    if (address & (size - 1)) fault(warp, in, lane, "misaligned address");

    if (space == SHARED) {
        Block &block = *warp.block;
        u64 at = u32(address);
        bool is_inside = at + size <= block.shared.size() && block.states[at] != OUTSIDE && block.states[at + size - 1] != OUTSIDE;
        if (!is_inside) fault(warp, in, lane, "shared address out of bounds");
        return {&block.shared[at], &block.states[at], block.histories.empty() ? nullptr : &block.histories[at], false};
    }
    if (space == LOCAL) {
        u64 offset = u32(address);
        if (offset + size > launch.kernel->local_bytes) fault(warp, in, lane, "local address out of bounds");
        u64 at = lane * launch.kernel->local_bytes + offset;
        return {&warp.local[at], &warp.local_states[at], nullptr, false};
    }
    bool is_argument = address - u64(launch.kernel->arguments) < sizeof launch.kernel->arguments;
    if (is_argument) return {(u8 *)address};

    address &= ~PTX_DEVICE_BIT;
    const Region &region = launch.region;
    if (address < region.start || address + size > region.end) find_region(warp, in, lane, address, size);
    if (writes && region.kind == PTX_READ_ONLY) fault(warp, in, lane, "write to an input");
    u64 at = address - region.start;
    return {(u8 *)address, region.states ? region.states + at : nullptr, region.histories ? region.histories + at : nullptr, true};
}
