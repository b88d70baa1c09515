// Loads, stores, atomics and asynchronous copies.

#include "memory.h"
#include "opcode.h"
#include "values.h"

namespace {

template <class T> void load(Warp &warp, const Instruction &in, u32 lanes) {
    hazard(warp, in, lanes & ~warp.known_lanes(in.from[0]), "address from unwritten memory");
    const u64 *addresses = warp.row(in.from[0]);
    const bool is_checked = launch.flags & PTX_HAZARDS;
    const int count = in.to_count;

    u64 values[RESULTS_MAX][32];
    u32 known[RESULTS_MAX] = {};
    FOR_LANES(lanes) {
        Place place = locate(warp, in, lane, in.space, addresses[lane] + in.offsets[0], count * sizeof(T), false);
        for (int i = 0; i < count; i++) values[i][lane] = extended(((T *)place.bytes)[i], in.type);
        if (is_checked && place.is_global) launch.loaded_bytes[launch.region.start] += count * sizeof(T);
        for (int i = 0; is_checked && i < count; i++) {
            known[i] |= u32(note_access(warp, in, lane, place, sizeof(T), nullptr, false)) << lane;
            place.advance(sizeof(T));
        }
    }
    for (int i = 0; i < count; i++) warp.put(in.to[i], values[i], lanes, known[i]);
}

template <class T> void store(Warp &warp, const Instruction &in, u32 lanes) {
    hazard(warp, in, lanes & ~warp.known_lanes(in.from[0]), "address from unwritten memory");
    const u64 *addresses = warp.row(in.from[0]);
    const bool is_checked = launch.flags & PTX_HAZARDS;
    const int count = in.from_count - 1;

    FOR_LANES(lanes) {
        Place place = locate(warp, in, lane, in.space, addresses[lane] + in.offsets[0], count * sizeof(T), true);
        T *to = (T *)place.bytes;
        for (int i = 0; i < count; i++) {
            T value = warp.row(in.from[1 + i])[lane];
            if (is_checked) {
                bool is_known = warp.known_lanes(in.from[1 + i]) >> lane & 1;
                if (place.is_global && !is_known) hazard(warp, in, 1u << lane, "result from unwritten memory");
                note_access(warp, in, lane, place, sizeof(T), (u8 *)&value, is_known);
                place.advance(sizeof(T));
            }
            to[i] = value;
        }
    }
}

// At a constant address, so all lanes get the same.
void load_parameter(Warp &warp, const Instruction &in, u32 lanes) {
    u64 value, values[32];
    memcpy(&value, (u8 *)warp.row(in.from[0])[0] + in.offsets[0], sizeof value);
    std::fill_n(values, 32, extended(value, in.type));
    warp.put(in.to[0], values, lanes, ALL);
}

void atomic(Warp &warp, const Instruction &in, u32 lanes) {
    u32 size = in.type.bits / 8;
    u64 old[32] = {};
    FOR_LANES(lanes) {
        u8 *bytes = locate(warp, in, lane, in.space, warp.row(in.from[0])[lane] + in.offsets[0], size, true).bytes;
        memcpy(old + lane, bytes, size);
        u64 value = combined(in, old[lane], warp.row(in.from[1])[lane], warp.row(in.from[2])[lane]);
        memcpy(bytes, &value, size);
    }
    if (in.to_count) warp.put(in.to[0], old, lanes, ALL);
}

// The bytes land as late as the ISA allows. A fourth operand says how many are read, and the rest are zeros.
void copy_async(Warp &warp, const Instruction &in, u32 lanes) {
    FOR_LANES(lanes) {
        u32 size = warp.row(in.from[2])[lane];
        u32 read = in.from_count > 3 ? warp.row(in.from[3])[lane] : size;
        u8 *to = locate(warp, in, lane, SHARED, warp.row(in.from[0])[lane] + in.offsets[0], size, true).bytes;
        AsyncCopy copy{to, {}, size, lane, warp.committed_groups[lane]};
        if (read) memcpy(copy.bytes, locate(warp, in, lane, GLOBAL, warp.row(in.from[1])[lane] + in.offsets[1], size, false).bytes, read);
        warp.copies.push_back(copy);
    }
}

void commit_copies(Warp &warp, const Instruction &, u32 lanes) { FOR_LANES(lanes) warp.committed_groups[lane]++; }

// With a mode it waits for all, and otherwise for all but so many of the newest groups.
void wait_for_copies(Warp &warp, const Instruction &in, u32 lanes) {
    std::erase_if(warp.copies, [&](const AsyncCopy &copy) {
        bool is_due = in.mode || copy.group + warp.row(in.from[0])[0] < warp.committed_groups[copy.lane];
        if (!(lanes >> copy.lane & 1) || !is_due) return false;

        Place place = locate(warp, in, copy.lane, SHARED, copy.to - warp.block->shared.data(), copy.size, true);
        note_access(warp, in, copy.lane, place, copy.size, copy.bytes, true);
        memcpy(copy.to, copy.bytes, copy.size);
        return true;
    });
}

// Every access is visible at once, so a fence has nothing to do.
void fence(Warp &, const Instruction &, u32) {}

}  // namespace

void offer_accesses(Opcode &opcode) {
    Instruction &in = opcode.in;
    Word name = opcode.name();
    int bits = in.type.bits;

    if (in.space == PARAM && in.from[0] < 0 && in.to_count == 1) opcode.offer("ld", load_parameter);
    opcode.offer("ld", bits == 8 ? load<u8> : bits == 16 ? load<u16> : bits == 32 ? load<u32> : load<u64>);
    opcode.offer("st", bits == 8 ? store<u8> : bits == 16 ? store<u16> : bits == 32 ? store<u32> : store<u64>);
    opcode.offer("fence", fence);
    opcode.offer("membar", fence);

    if (name == "atom" || name == "red") {
        in.mode = opcode.which(COMBINATIONS);
        if (in.mode >= 0) opcode.offer(name, atomic);
    }
    if (name == "cp" && !opcode.has("bulk")) {
        in.mode = opcode.has("wait_all");
        opcode.offer(name, opcode.has("commit_group") ? commit_copies : opcode.has("global") ? copy_async : wait_for_copies);
    }
}
