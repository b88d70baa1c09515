// An L4 that computes. LibTorch's, vLLM's and Millrace's kernels run from their machine code, and graphs replay what they captured.
// Every call ends before it returns, so streams never overlap.
//
// The host cannot read the device's memory, and kernels can read only that and page-locked memory. A kernel's fault loses the device.
// INTERPRETER_LOG names a file that gets a line for each launch, and one for each fault.

#include "driver.h"

#include <fcntl.h>

#include <cstring>
#include <map>
#include <mutex>
#include <vector>

#include "machine_code.h"

namespace {

constexpr int ILLEGAL_ADDRESS = 700;
// Larger allocations are not filled with NaN, so that they take no memory until they are used.
constexpr size_t POISONED_BYTES_MAX = 64 << 20;
// The null device compiles nothing. LibTorch sizes some blocks by a kernel's registers, and needs a number above 0.
constexpr int REGISTERS = 168, REGISTERS_FIELD = 7;

struct Sides {
    unsigned x, y, z;
};

// The start of cudaLaunchConfig_t.
struct Call {
    Sides grid, block;
    size_t shared_bytes;
    void *stream;
};

struct Function {
    Binary *binary;
    std::string name;
    // Null until its first launch.
    void *module;
};

using Graph = std::vector<std::function<void()>>;

// Never destroyed: libraries register kernels before, and free memory after, this one's static objects live.
auto &lock = *new std::recursive_mutex;
auto &functions = *new std::map<const void *, Function>;
auto &graphs = *new std::map<void *, Graph>;
thread_local Graph *capturing;
// The error of every wait after a fault.
int lost;

void run(const Function &function, const Call &call, std::vector<std::string> &arguments, bool is_replayed) {
    static const int log = open(getenv("INTERPRETER_LOG"), O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    std::vector<void *> pointers;
    for (std::string &argument : arguments) pointers.push_back(argument.data());

    // Marlin's blocks wait for later ones, and those of CUB's scans for earlier ones.
    unsigned flags = function.name.find("Marlin") != std::string::npos ? PTX_BACKWARDS : 0;
    const char *report = ptx_launch(function.module, function.name.c_str(), &call.grid.x, call.shared_bytes, pointers.data(), flags);
    dprintf(log, "%s %s %llu\n%s", is_replayed ? "replay" : "launch", function.name.c_str(), ptx_instructions(), report);
    if (*report) lost = ILLEGAL_ADDRESS;
}

int launch(int error, Function &function, const Call &call, void **arguments) {
    std::lock_guard guard(lock);
    if (!function.module) function.module = ptx_module(function.binary->lifted(function.name).c_str());

    // A graph replays the arguments as they were captured.
    std::vector<std::string> copies;
    while (size_t bytes = ptx_parameter_bytes(function.module, function.name.c_str(), copies.size())) {
        copies.emplace_back((char *)arguments[copies.size()], bytes);
    }
    bool is_captured = capturing != nullptr;
    return submit(error, [&function, call, copies, is_captured]() mutable { run(function, call, copies, is_captured); });
}

}  // namespace

int submit(int error, std::function<void()> work) {
    std::lock_guard guard(lock);
    if (error || lost) return error;
    if (capturing) {
        capturing->push_back(work);
    } else {
        work();
    }
    return 0;
}

extern "C" {

// Kernels of the runtime

Binary *__cudaRegisterFatBinary(const char **wrapper) { return new Binary(Binary::of_fat(wrapper[1])); }

void __cudaRegisterFunction(Binary *binary, const void *kernel, char *, const char *name) { functions[kernel] = {binary, name}; }

// The null device gets no kernel's name, because it makes up the results of some.
int __cudaLaunchKernel(const void *kernel, Sides grid, Sides block, void **arguments, size_t shared_bytes, void *stream) {
    int error = NULL_DEVICE(nullptr, grid, block, arguments, shared_bytes, stream);
    return launch(error, functions.at(kernel), {grid, block, shared_bytes}, arguments);
}

int cudaLaunchKernel(const void *kernel, Sides grid, Sides block, void **arguments, size_t shared_bytes, void *stream) {
    return __cudaLaunchKernel(kernel, grid, block, arguments, shared_bytes, stream);
}

int cudaLaunchKernelExC(const Call *call, const void *kernel, void **arguments) {
    return launch(NULL_DEVICE(call, kernel, arguments), functions.at(kernel), *call, arguments);
}

int cudaFuncGetAttributes(int *attributes, void *kernel) {
    int error = NULL_DEVICE(attributes, kernel);
    attributes[REGISTERS_FIELD] = REGISTERS;
    return error;
}

// Kernels of the driver

int cuModuleLoadData(Binary **binary, const void *cubin) {
    *binary = new Binary(Binary::of_cubin(cubin));
    return 0;
}

int cuModuleGetFunction(Function **function, Binary *binary, const char *name) {
    *function = new Function{binary, name};
    return 0;
}

int cuLaunchKernel(Function *function, unsigned x, unsigned y, unsigned z, unsigned block_x, unsigned block_y, unsigned block_z,
                   unsigned shared_bytes, void *stream, void **arguments) {
    int error = NULL_DEVICE("", x, y, z, block_x, block_y, block_z, shared_bytes, stream, arguments);
    return launch(error, *function, {{x, y, z}, {block_x, block_y, block_z}, shared_bytes}, arguments);
}

// Waits

int cudaStreamSynchronize(void *stream) { return lost ? lost : NULL_DEVICE(stream); }
int cuStreamSynchronize(void *stream) { return lost ? lost : NULL_DEVICE(stream); }
int cuEventSynchronize(void *event) { return lost ? lost : NULL_DEVICE(event); }

// Memory

int cudaMalloc(char **memory, size_t bytes) {
    if (int error = NULL_DEVICE(memory, bytes)) return error;
    if (bytes <= POISONED_BYTES_MAX) memset(*memory, 0xff, bytes);
    ptx_add_region(*memory, bytes, PTX_UNTRACKED);
    *memory += PTX_DEVICE_BIT;
    return 0;
}

int cudaFree(void *memory) {
    ptx_remove_region(on_host(memory));
    return NULL_DEVICE(on_host(memory));
}

int cudaHostAlloc(void **memory, size_t bytes, unsigned flags) {
    if (int error = NULL_DEVICE(memory, bytes, flags)) return error;
    ptx_add_region(*memory, bytes, PTX_UNTRACKED);
    return 0;
}

int cuMemHostRegister_v2(void *memory, size_t bytes) {
    if (int error = NULL_DEVICE(memory, bytes)) return error;
    ptx_add_region(memory, bytes, PTX_UNTRACKED);
    return 0;
}

int cuMemHostUnregister(void *memory) {
    ptx_remove_region(memory);
    return NULL_DEVICE(memory);
}

// The null device gets no bytes to copy, because it would leave out a large copy and make a captured one at once.
int cudaMemcpyAsync(void *to, void *from, size_t bytes, int kind, void *stream) {
    int error = NULL_DEVICE(on_host(to), on_host(from), size_t(0), kind, stream);
    return submit(error, [=] { memmove(on_host(to), on_host(from), bytes); });
}

int cudaMemsetAsync(void *to, int value, size_t bytes, void *stream) {
    return submit(NULL_DEVICE(to, value, bytes, stream), [=] { memset(on_host(to), value, bytes); });
}

int cuMemcpyHtoDAsync_v2(void *to, void *from, size_t bytes, void *stream) {
    return submit(NULL_DEVICE(to, from, bytes, stream), [=] { memcpy(on_host(to), from, bytes); });
}

int cuMemcpyDtoHAsync_v2(void *to, void *from, size_t bytes, void *stream) { return NULL_DEVICE(to, on_host(from), bytes, stream); }

// Graphs

int cudaStreamBeginCapture(void *stream, int mode) {
    if (int error = NULL_DEVICE(stream, mode)) return error;
    capturing = new Graph;
    return 0;
}

int cudaStreamEndCapture(void *stream, void **graph) {
    std::lock_guard guard(lock);
    int error = NULL_DEVICE(stream, graph);
    if (!error) graphs[*graph] = *capturing;
    delete capturing;
    capturing = nullptr;
    return error;
}

int cudaGraphInstantiateWithFlags(void **instance, void *graph) {
    std::lock_guard guard(lock);
    if (int error = NULL_DEVICE(instance, graph)) return error;
    graphs[*instance] = graphs[graph];
    return 0;
}

int cudaGraphLaunch(void *instance, void *stream) {
    return submit(NULL_DEVICE(instance, stream), [=] {
        for (auto &work : graphs[instance]) submit(0, work);
    });
}
}
