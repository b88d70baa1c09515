// Runs a launch: a warp at a time, each up to its next barrier. Lanes that diverge take turns, the lowest address first, so that they
// meet again where their paths join.

#include <algorithm>
#include <cfenv>
#include <list>

#include "machine.h"
#include "parser.h"

namespace {

// A launch with more is taken to hang.
constexpr u64 INSTRUCTIONS_MAX = 1ull << 31;
// Rounds in which a block only polls, before another block runs.
constexpr int POLLS_MAX = 4;

void add_group(Warp &warp, Group group) {
    if (!group.lanes) return;
    for (Group &other : warp.groups) {
        if (other.pc != group.pc) continue;
        other = {group.pc, other.lanes | group.lanes, false};
        return;
    }
    warp.groups.push_back(group);
}

Group take_next_group(Warp &warp) {
    auto is_earlier = [](Group a, Group b) { return std::pair(a.waits, a.pc) < std::pair(b.waits, b.pc); };
    auto found = std::min_element(warp.groups.begin(), warp.groups.end(), is_earlier);
    Group group = *found;
    warp.groups.erase(found);

    const Instruction &in = launch.kernel->code[group.pc];
    if (group.waits) fault(warp, in, __builtin_ctz(group.lanes), "lanes of a warp wait at different instructions");
    if (launch.instructions > INSTRUCTIONS_MAX) fault(warp, in, 0, "no end");
    return group;
}

// Whether live lanes of the instruction's mask have not arrived.
bool lacks_members(const Warp &warp, const Instruction &in, u32 lanes) {
    u32 members = ALL;
    if (in.members >= 0) {
        members = 0;
        FOR_LANES(lanes) members |= warp.row(in.from[in.members])[lane];
    }
    if (lanes & ~members) fault(warp, in, __builtin_ctz(lanes & ~members), "a lane outside its own mask");
    return members & warp.live_lanes & ~lanes;
}

// Runs a group until it branches, waits or meets the next one. Returns false if the warp must yield, at a barrier or a poll.
bool run_group(Warp &warp, Group group) {
    const Instruction *code = launch.kernel->code.data();
    int join = INT32_MAX;
    for (Group other : warp.groups) {
        if (other.pc > group.pc) join = std::min(join, other.pc);
    }

    for (; group.pc != join; group.pc++) {
        const Instruction &in = code[group.pc];
        launch.instructions++;
        u32 lanes = group.lanes;
        if (in.guard >= 0) {
            hazard(warp, in, lanes & ~warp.known[in.guard], "branch on unwritten memory");
            u32 true_lanes = warp.true_lanes(in.guard);
            lanes &= in.is_negated ? ~true_lanes : true_lanes;
            if (!lanes) continue;
        }

        if (in.flow == BRANCH) add_group(warp, {in.target, lanes, false});
        if (in.flow == EXIT) {
            warp.live_lanes &= ~lanes;
            for (Group &other : warp.groups) other.waits = false;
        }
        if (in.flow == BRANCH || in.flow == EXIT) {
            group = {group.pc + 1, group.lanes & ~lanes, false};
            break;
        }
        if (in.flow == BARRIER || in.flow == WARP_WIDE) {
            group.waits = lacks_members(warp, in, lanes);
            if (group.waits) break;
        }

        if (in.flow == BARRIER) {
            warp.barrier = group.pc;
        } else {
            if (in.rounding >= 0) fesetround(in.rounding);
            in.run(warp, in, lanes);
            if (in.rounding >= 0) fesetround(FE_TONEAREST);
        }
        if (in.flow == BARRIER || in.flow == POLL) {
            add_group(warp, {group.pc + 1, group.lanes, false});
            return false;
        }
    }
    add_group(warp, group);
    return true;
}

void run_warp(Warp &warp) {
    bool goes_on = true;
    while (warp.live_lanes && goes_on) goes_on = run_group(warp, take_next_group(warp));
}

void release_barrier(Block &block, int pc) {
    block.sync_time = ++now;
    block.last_votes = block.votes;
    block.votes = 0;
    for (Warp &warp : block.warps) {
        if (warp.barrier != pc) hazard(warp, launch.kernel->code[pc], 1, "a barrier that not all warps reach");
        warp.barrier = NO_BARRIER;
        warp.sync_time = now;
    }
}

// Returns whether the block has ended. If not, it polls for another block.
bool run_block(Block &block) {
    int polls = 0;
    while (polls < POLLS_MAX) {
        int barrier = NO_BARRIER;
        bool is_polling = false;
        for (size_t at = 0; at < block.warps.size(); at++) {
            Warp &warp = block.warps[launch.flags & PTX_BACKWARDS ? block.warps.size() - 1 - at : at];
            if (warp.barrier == NO_BARRIER) run_warp(warp);
            if (warp.barrier != NO_BARRIER) {
                barrier = warp.barrier;
            } else if (warp.live_lanes) {
                is_polling = true;
            }
        }

        if (is_polling) {
            polls++;
        } else if (barrier == NO_BARRIER) {
            return true;
        } else {
            release_barrier(block, barrier);
            polls = 0;
        }
    }
    return false;
}

// Fills %laneid, or one axis of %tid, %ntid, %ctaid or %nctaid.
void fill_special(Warp &warp, int index, const std::string &name) {
    bool is_lane = name == "%laneid", is_size = name[1] == 'n';
    bool is_block = name[1 + is_size] == 'c';
    const u32 *sides = launch.sides + (is_block ? 0 : 3);
    u32 axis = is_lane ? 0 : name.back() - 'x';
    u32 stride = axis == 0 ? 1 : axis == 1 ? sides[0] : sides[0] * sides[1];

    for (u32 lane = 0; lane < 32; lane++) {
        u32 number = is_block ? warp.block->index : warp.first_thread % BLOCK_THREADS_MAX + lane;
        warp.registers[32 * index + lane] = is_lane ? lane : is_size ? sides[axis] : number / stride % sides[axis];
    }
    warp.known[index] = ALL;
}

// New memory has all bits set, which is a NaN in every format.
void begin_warp(Warp &warp, Block &block, u32 first, u32 threads) {
    const Kernel &kernel = *launch.kernel;
    warp.block = &block;
    warp.first_thread = block.index * BLOCK_THREADS_MAX + first;
    warp.live_lanes = threads >= 32 ? ALL : (1u << threads) - 1;
    warp.sync_time = now;
    warp.barrier = NO_BARRIER;
    warp.groups = {{0, warp.live_lanes, false}};
    warp.copies.clear();
    std::fill_n(warp.committed_groups, 32, 0);

    warp.registers.resize(std::max<size_t>(warp.registers.size(), 32 * kernel.registers));
    warp.known.assign(kernel.registers, 0);
    warp.local.assign(32 * kernel.local_bytes, 0xff);
    warp.local_states.assign(32 * kernel.local_bytes, UNWRITTEN);
    for (auto &[index, name] : kernel.specials) fill_special(warp, index, name);
}

void begin_block(Block &block, u32 index, u32 threads, u32 dynamic_bytes) {
    block.index = index;
    block.votes = 0;
    block.sync_time = ++now;

    block.shared.assign(dynamic_bytes ? DYNAMIC_SHARED + dynamic_bytes : launch.kernel->shared_end, 0xff);
    block.states.assign(block.shared.size(), OUTSIDE);
    for (Span variable : launch.kernel->shared) std::fill_n(&block.states[variable.start], variable.bytes, UNWRITTEN);
    std::fill(block.states.end() - dynamic_bytes, block.states.end(), UNWRITTEN);
    block.histories.resize(launch.flags & PTX_HAZARDS ? block.shared.size() : 0);

    block.warps.resize((threads + 31) / 32);
    for (u32 first = 0; first < threads; first += 32) begin_warp(block.warps[first / 32], block, first, threads - first);
}

void run_kernel(Kernel &kernel, u32 shared_bytes, void **arguments) {
    const u32 *sides = launch.sides;
    u32 blocks = sides[0] * sides[1] * sides[2], threads = sides[3] * sides[4] * sides[5];
    bool fits = blocks && threads && threads <= kernel.threads_max && sides[1] <= 65535 && sides[2] <= 65535;
    if (!fits) throw Fault(kernel.name + " cannot have this launch\n");

    for (Span parameter : kernel.parameters) memcpy(kernel.arguments + parameter.start, *arguments++, parameter.bytes);
    launch.kernel = &kernel;
    launch.start_time = ++now;

    // A block that polls stays resident while later ones start. Blocks that have ended are reused, with their memory.
    static auto &spare = *new std::list<Block>;
    std::list<Block> resident;
    for (u32 started = 0; started < blocks || !resident.empty();) {
        if (started < blocks) {
            if (spare.empty()) spare.emplace_back();
            resident.splice(resident.begin(), spare, spare.begin());
            u32 index = launch.flags & PTX_BACKWARDS ? blocks - 1 - started : started;
            begin_block(resident.front(), index, threads, shared_bytes + kernel.lifted_shared_bytes);
            started++;
        }
        for (auto next = resident.begin(); next != resident.end();) {
            auto block = next++;
            if (run_block(*block)) spare.splice(spare.begin(), resident, block);
        }
    }
}

}  // namespace

const char *ptx_launch(void *module, const char *kernel, const unsigned sides[6], unsigned shared_bytes, void **arguments, unsigned flags) {
    launch = {};
    launch.flags = flags;
    std::copy_n(sides, 6, launch.sides);

    // The calling thread may flush subnormal numbers.
    fenv_t callers;
    fegetenv(&callers);
    fesetenv(FE_DFL_ENV);
    try {
        run_kernel(static_cast<Module *>(module)->kernel(kernel), shared_bytes, arguments);
    } catch (const std::exception &error) {
        launch.report += std::string("fault: ") + error.what();
    }
    fesetenv(&callers);
    return launch.report.c_str();
}

unsigned long long ptx_instructions() { return launch.instructions; }

unsigned long long ptx_loaded_bytes(void *start) { return launch.loaded_bytes[u64(start)]; }
