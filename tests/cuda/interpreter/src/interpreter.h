// A PTX interpreter, written from NVIDIA's "Parallel Thread Execution ISA". Global memory is this process's memory.

#pragma once

#include <cstddef>

// Kernels ignore this bit of an address. The host cannot read an address that has it.
constexpr size_t PTX_DEVICE_BIT = 1ull << 55;

// Flags of a launch.
enum {
    // Reports races, uses of unwritten memory, and barriers that only some warps reach.
    PTX_HAZARDS = 1,
    // Starts with the last block and its last warp.
    PTX_BACKWARDS = 2,
};

// Kinds of a region. Hazards are found only in the written and the unwritten ones.
enum { PTX_READ_ONLY, PTX_WRITTEN, PTX_UNWRITTEN, PTX_UNTRACKED };

extern "C" {

void *ptx_module(const char *text);

// The bytes of a kernel's parameter, or 0 beyond the last.
size_t ptx_parameter_bytes(void *module, const char *kernel, size_t index);

// The arguments are those of cuLaunchKernel, and `sides` has the grid and then the block. Returns a line for each fault or hazard.
const char *ptx_launch(void *module, const char *kernel, const unsigned sides[6], unsigned shared_bytes, void **arguments, unsigned flags);

// The warp instructions of the last launch.
unsigned long long ptx_instructions();

// The bytes that the last launch loaded from a region, if it checked for hazards. No cache is modelled.
unsigned long long ptx_loaded_bytes(void *start);

// Kernels may use only the memory of regions.
void ptx_add_region(void *start, size_t bytes, int kind);
void ptx_remove_region(void *start);
}
