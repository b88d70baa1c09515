// The state of a launch, of its blocks and of their warps. One launch runs at a time.

#pragma once

#include <map>
#include <set>

#include "program.h"

// Masks have a bit for each lane.
constexpr u32 ALL = ~0u;
#define FOR_LANES(mask) for (u32 left_ = mask, lane; left_ && (lane = __builtin_ctz(left_), true); left_ &= left_ - 1)

// Threads are numbered through the whole launch, with this many numbers for each block.
constexpr u32 BLOCK_THREADS_MAX = 1024;
constexpr int NO_BARRIER = -1;

struct Access {
    u32 time, thread;
};

// The last write of a byte, and two of its last reads.
struct History {
    Access write, reads[2];
};

// OUTSIDE is the gap between two shared variables.
enum ByteState : u8 { UNWRITTEN, WRITTEN, OUTSIDE };

// Global memory. Only a region that is checked for hazards has a state and a history for each byte.
struct Region {
    u64 start, end;
    int kind;
    u8 *states;
    History *histories;
};

struct Launch {
    const Kernel *kernel;
    u32 sides[6], flags, start_time;
    u64 instructions;
    // The bytes that each region has given to loads, by its start.
    std::map<u64, u64> loaded_bytes;
    // The region of the last access, which most accesses share.
    Region region;
    // The hazards in `report`, by instruction and kind.
    std::set<std::pair<const void *, const void *>> reported;
    std::string report;
};

[[gnu::visibility("hidden")]] inline Launch launch;
// Advances at every barrier. Accesses of two threads race unless a barrier of both lies between them.
inline u32 now = 1;

// Lanes that are at the same instruction.
struct Group {
    int pc;
    u32 lanes;
    // For other lanes of its instruction's mask.
    bool waits;
};

// A `cp.async` that has not landed.
struct AsyncCopy {
    u8 *to;
    u8 bytes[16];
    u32 size, lane, group;
};

struct Block;

struct Warp {
    Block *block;
    u32 first_thread, live_lanes, sync_time;
    // The instruction at which it waits for the block's other warps.
    int barrier;
    std::vector<Group> groups;
    // A register has 64 bits for each lane, and whoever reads it cuts it to its own type.
    std::vector<u64> registers;
    // For each register, the lanes in which it follows only from memory that was written.
    std::vector<u32> known;
    std::vector<u8> local, local_states;
    std::vector<AsyncCopy> copies;
    u32 committed_groups[32];

    const u64 *row(int operand) const { return operand < 0 ? &launch.kernel->constants[32 * ~operand] : &registers[32 * operand]; }

    u32 known_lanes(int operand) const { return operand < 0 ? ALL : known[operand]; }

    u32 true_lanes(int operand) const {
        Eight masks = {};
        for (int first = 0; first < 32; first += 8) {
            Eight values = *(const Eight *)(row(operand) + first);
            masks |= (values & 1) != 0 ? LANE_BITS << first : Eight{};
        }
        return masks[0] | masks[1] | masks[2] | masks[3] | masks[4] | masks[5] | masks[6] | masks[7];
    }

    void put(int result, const u64 *values, u32 lanes, u32 known_lanes) {
        for (int first = 0; first < 32; first += 8) {
            Eight *to = (Eight *)&registers[32 * result + first];
            *to = (LANE_BITS << first & lanes) != 0 ? *(const Eight *)(values + first) : *to;
        }
        known[result] = (known[result] & ~lanes) | (known_lanes & lanes);
    }

  private:
    // Nearly every instruction calls those two, so they take eight lanes at a time.
    typedef u64 Eight __attribute__((vector_size(64), aligned(8)));
    static constexpr Eight LANE_BITS = {1, 2, 4, 8, 16, 32, 64, 128};
};

struct Block {
    u32 index, sync_time;
    // The threads that have voted for the next barrier, and those that voted for the last.
    u32 votes, last_votes;
    std::vector<Warp> warps;
    std::vector<u8> shared, states;
    std::vector<History> histories;
};

inline std::string describe(const Warp &warp, const Instruction &in, u32 lane, const std::string &what) {
    std::string block = std::to_string(warp.block->index);
    std::string thread = std::to_string((warp.first_thread + lane) % BLOCK_THREADS_MAX);
    std::string place = launch.kernel->name.substr(0, 60) + ", block " + block + ", thread " + thread;
    return what + " in " + place + ": " + std::string(in.text.substr(0, 120)) + "\n";
}

// Ends the launch.
[[noreturn, gnu::noinline]] inline void fault(const Warp &warp, const Instruction &in, u32 lane, const char *what) {
    throw Fault(describe(warp, in, lane, what));
}

// Reports a hazard if any of `lanes` has it, once for each instruction. The launch goes on.
inline void hazard(const Warp &warp, const Instruction &in, u32 lanes, const char *what) {
    constexpr size_t HAZARDS_MAX = 8;
    if (!lanes || !(launch.flags & PTX_HAZARDS) || launch.reported.size() == HAZARDS_MAX) return;
    if (launch.reported.emplace(&in, what).second) launch.report += describe(warp, in, __builtin_ctz(lanes), what);
}
