// Lets the kernels' text run on a processor: each block of threads as fibers of one thread, which take turns at every barrier and every
// shuffle. `backwards` turns the order of the turns round: what depends on it lacks a barrier.
//
// Compiled before the text; `launches.h` comes after it. The switch is setjmp's without signals: swapcontext asks the system each time.

#include <csetjmp>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <cmath>
#include <algorithm>
#include <functional>
#include <ucontext.h>
#include <vector>

// The address sanitizer replaces `_longjmp` with one that asks the system each time.
#ifdef __SANITIZE_ADDRESS__
#include <dlfcn.h>
static const auto plain_longjmp = (void (*)(jmp_buf, int))dlsym(dlopen("libc.so.6", RTLD_NOW), "_longjmp");
#define _longjmp plain_longjmp
#endif

// Shared memory is a function's static variable. Unless the function is hidden, the loader gives all libraries of a process one copy of
// it, and kernels that run in different tests overwrite each other's.
#define __device__ __attribute__((visibility("hidden")))
#define __global__
#define __forceinline__ inline
#define __launch_bounds__(...)
#define __align__(bytes) alignas(bytes)
#define __shared__ static

using std::max;
using std::min;

struct Dim {
    unsigned x, y, z;
};
static Dim threadIdx, blockIdx, blockDim, gridDim;

namespace processor {
constexpr unsigned WARP = 32, THREADS_MAX = 1024;
constexpr size_t STACK_BYTES = 256 << 10;

struct Fiber {
    ucontext_t context;
    jmp_buf at;
    bool started, over;
    // It waits at a barrier while that barrier's turn is this one, and is not worth a switch.
    const unsigned *awaited;
    unsigned turn;
    bool can_run() const { return !over && !(awaited && *awaited == turn); }
};
static std::vector<Fiber> fibers(THREADS_MAX);
static ucontext_t home;
static jmp_buf back;
static std::function<void()> body;
static bool moved;  // somebody passed a barrier or came to an end in this round

static void yield() {
    Fiber &fiber = fibers[threadIdx.x];
    if (_setjmp(fiber.at) == 0) _longjmp(back, 1);
}

// A fiber serves its thread of every block, because starting one takes system calls.
static void first() {
    for (;;) {
        body();
        fibers[threadIdx.x].over = moved = true;
        yield();
    }
}

static void resume(unsigned thread) {
    threadIdx = {thread, 0, 0};
    Fiber &fiber = fibers[thread];
    if (_setjmp(back) != 0) return;
    if (fiber.started) _longjmp(fiber.at, 1);
    fiber.started = true;
    getcontext(&fiber.context);
    fiber.context.uc_stack.ss_sp = malloc(STACK_BYTES);
    fiber.context.uc_stack.ss_size = STACK_BYTES;
    fiber.context.uc_link = nullptr;
    makecontext(&fiber.context, first, 0);
    swapcontext(&home, &fiber.context);
}

static void run_block(bool backwards) {
    unsigned threads = blockDim.x;
    for (unsigned i = 0; i < threads; i++) fibers[i].over = false;
    for (bool all = false; !all;) {
        all = true;
        moved = false;
        for (unsigned i = 0; i < threads; i++) {
            unsigned thread = backwards ? threads - 1 - i : i;
            if (fibers[thread].can_run()) resume(thread);
            all = all && fibers[thread].over;
        }
        if (!all && !moved) {
            fprintf(stderr, "a barrier that not all threads come to\n");
            abort();
        }
    }
}

struct Barrier {
    unsigned came = 0, turn = 0;
    void wait(unsigned all) {
        unsigned mine = turn;
        if (++came == all) {
            came = 0;
            turn++;
            moved = true;
        }
        Fiber &fiber = fibers[threadIdx.x];
        fiber.awaited = &turn;
        fiber.turn = mine;
        while (turn == mine) yield();
        fiber.awaited = nullptr;
    }
};
static Barrier block_barrier, warp_barriers[THREADS_MAX / WARP];

static void warp_barrier() { warp_barriers[threadIdx.x / WARP].wait(min(WARP, blockDim.x - threadIdx.x / WARP * WARP)); }

static void launch(Dim grid, unsigned threads, bool backwards, std::function<void()> kernel) {
    gridDim = grid;
    blockDim = {threads, 1, 1};
    body = std::move(kernel);
    for (unsigned z = 0; z < grid.z; z++)
        for (unsigned y = 0; y < grid.y; y++)
            for (unsigned x = 0; x < grid.x; x++) {
                blockIdx = {x, y, z};
                run_block(backwards);
            }
}
}  // namespace processor

static inline void __syncthreads() { processor::block_barrier.wait(blockDim.x); }
static inline void __syncwarp() { processor::warp_barrier(); }

template <class T> static inline T __shfl_xor_sync(unsigned, T x, int step) {
    static T exchanged[processor::THREADS_MAX];
    exchanged[threadIdx.x] = x;
    processor::warp_barrier();
    T other = exchanged[threadIdx.x ^ step];
    processor::warp_barrier();
    return other;
}

// glibc has a function of this name.
#define __expf(x) std::exp(x)
static inline float rsqrtf(float x) { return 1.0f / std::sqrt(x); }
static inline float __uint_as_float(unsigned x) {
    float y;
    memcpy(&y, &x, 4);
    return y;
}
static inline unsigned __float_as_uint(float x) {
    unsigned y;
    memcpy(&y, &x, 4);
    return y;
}
