// A CUDA device that computes nothing. Preloaded, it replaces the CUDA runtime, the driver, cuBLAS and NCCL, so that LibTorch's real CUDA
// host code runs: its argument checks, its choice of kernels and its allocator. Numbers on the device mean nothing.
//
// NULL_DEVICE is H100 or L4, and NULL_DEVICE_MEMORY_MIB gives it other memory.
// Each process appends its launches, copies, waits and allocations to NULL_DEVICE_TRACE/PID.
//
// While a thread captures a graph, it is refused all that CUDA refuses: waits, blocking copies, and allocations outside the relaxed mode.
// It is also refused what CUDA would accept but not replay correctly: work on any other stream, and copies from or to the host.
// NULL_DEVICE_BREAKS_CAPTURES=DEVICE,COUNT makes captures on that device fail after their first kernels, once COUNT have succeeded.
//
// The ranks of a communicator must all launch, capture or replay a collective alike. NCCL would hang; here the later one is refused.
//
// NULL_DEVICE_DELAYS=CALL,DEVICE,COUNT,MS makes the first COUNT such calls on that device sleep, or spin with NULL_DEVICE_SPINS.
// With NULL_DEVICE_DOWNLOADS_ZEROS=logits, all tokens are equally likely. NULL_DEVICE_BREAKS_REPLAYS gives other logits after a replayed
// collective. With NULL_DEVICE_COUNTS_DOWNLOADS, each download has another token than the ones before it, so no draft is right.
//
// A call on the default stream is traced after a line `default-stream`.
//
// A stream queues 1,000 launches and copies. Work leaves the queue only when the host waits or asks for it, or for work that follows
// it. One more would block the caller on a GPU, and is traced after a line `queue-full`.
//
// With NULL_DEVICE_TRACES_LINKS, a rank also traces the bytes of each message that it gets from the first.

#include <cuda_runtime_api.h>
#include <fcntl.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <chrono>
#include <cmath>
#include <cstdarg>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "../../kernels/tests/cuda/registered.h"

namespace {

struct Card {
    const char *name;
    size_t memory;
    int major, minor, processors, shared_max, threads_max, blocks_max;
};

constexpr Card H100{"Null device (H100)", 81'090ull << 20, 9, 0, 132, 232'448, 2048, 32};
constexpr Card L4{"Null device (L4)", 22'563ull << 20, 8, 9, 58, 101'376, 1536, 24};
constexpr int DEVICES = 16;
constexpr size_t QUEUED_MAX = 1000;
constexpr size_t CONTEXT_BYTES = 600 << 20;
// Larger copies are left out, so that weights take no memory.
constexpr size_t COPY_BYTES_MAX = 1 << 20;

// Smaller downloads are sampled tokens.
constexpr size_t LOGITS_BYTES_MIN = 1024;

// The vocabulary of every tiny model has so many.
constexpr int64_t COUNTED_TOKENS = 200;

// Whether the last collective was part of a graph.
std::atomic<bool> has_replayed;

bool has_equal_logits() { return getenv("NULL_DEVICE_DOWNLOADS_ZEROS") && strcmp(getenv("NULL_DEVICE_DOWNLOADS_ZEROS"), "logits") == 0; }

// No kernel runs, so a result is otherwise whatever was last uploaded to its memory.
void clear_download(void *to, size_t bytes) {
    if (getenv("NULL_DEVICE_COUNTS_DOWNLOADS")) {
        static std::atomic<int64_t> downloads;
        memset(to, 0, bytes);
        std::fill_n(static_cast<int64_t *>(to), bytes / sizeof(int64_t), downloads++ % COUNTED_TOKENS);
    }
    if (!getenv("NULL_DEVICE_DOWNLOADS_ZEROS") || (has_equal_logits() && bytes < LOGITS_BYTES_MIN)) return;
    memset(to, has_replayed && getenv("NULL_DEVICE_BREAKS_REPLAYS") ? 0x3f : 0, bytes);
}

const Card &card() {
    static const Card own = [] {
        Card chosen = getenv("NULL_DEVICE") && strcmp(getenv("NULL_DEVICE"), "L4") == 0 ? L4 : H100;
        if (const char *mib = getenv("NULL_DEVICE_MEMORY_MIB")) chosen.memory = strtoull(mib, nullptr, 10) << 20;
        return chosen;
    }();
    return own;
}

// Never destroyed: libraries register kernels before, and free memory after, this one's static objects live.
struct State {
    std::mutex lock;
    std::map<const void *, const char *> kernels;
    std::map<void *, size_t> allocations;
    size_t used = CONTEXT_BYTES;
};

State &state() {
    static auto *one = new State;
    return *one;
}

struct Launch {
    dim3 grid, block;
    size_t shared;
    void *stream;
};

// Its ranks share a file, which has a word for each collective: its elements, and whether it was launched, captured or replayed.
struct Communicator {
    int file;
    off_t calls;
    int rank, size;

    bool agrees(char how, size_t count) {
        size_t way = count << 8 | how, first = way;
        flock(file, LOCK_EX);
        bool is_noted = pread(file, &first, 8, 8 * calls) == 8 || pwrite(file, &way, 8, 8 * calls) == 8;
        flock(file, LOCK_UN);
        return calls++, is_noted && first == way;
    }
};

struct UniqueId {
    char name[128];
};

struct Graph {
    void *stream;
    unsigned long long id;
    bool is_invalid;
    size_t kernels;
    // The kind and the elements of each.
    std::vector<std::tuple<const char *, size_t, Communicator *>> collectives;
};

thread_local Graph *capturing;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;
thread_local void *cublas_stream;
thread_local Launch pushed;
thread_local cudaError_t last_error;
thread_local int current_device;
thread_local void *current_context;

cudaError_t trace(const char *format, ...) {
    static const char *folder = getenv("NULL_DEVICE_TRACE");
    static const int file = folder ? open((std::string(folder) + "/" + std::to_string(getpid())).c_str(), O_WRONLY | O_CREAT | O_APPEND, 0600) : -1;
    va_list arguments;
    va_start(arguments, format);
    if (file >= 0) vdprintf(file, format, arguments);
    va_end(arguments);
    return cudaSuccess;
}

template <class T, class V> cudaError_t give(T *to, V value) {
    *to = value;
    return cudaSuccess;
}

void delay(const char *call) {
    static const char *const fault = getenv("NULL_DEVICE_DELAYS");
    static std::atomic<int> delayed;
    char name[64];
    int device, count, ms;
    if (!fault || sscanf(fault, "%63[^,],%d,%d,%d", name, &device, &count, &ms) != 4) return;
    if (strcmp(name, call) != 0 || device != current_device || delayed++ >= count) return;
    auto end = std::chrono::steady_clock::now() + std::chrono::milliseconds(ms);
    while (std::chrono::steady_clock::now() < end)
        if (!getenv("NULL_DEVICE_SPINS")) usleep(100'000);
}

cudaError_t refuse_in_capture(const char *name) {
    capturing->is_invalid = true;
    trace("refused %.120s during capture\n", name);
    return last_error = cudaErrorStreamCaptureUnsupported;
}

// For each stream, how much of its work comes before some point.
using Progress = std::map<void *, size_t>;

class Queues {
    std::mutex lock;
    // Of the end of each stream, and of each event.
    std::map<void *, Progress> points;
    Progress ended;

    static void raise(Progress &to, const Progress &from) {
        for (auto [stream, count] : from) to[stream] = std::max(to[stream], count);
    }

  public:
    static Queues &all() {
        static auto *one = new Queues;
        return *one;
    }
    void push(void *stream) {
        std::lock_guard guard(lock);
        if (++points[stream][stream] <= ended[stream] + QUEUED_MAX) return;
        ended[stream]++;
        trace("queue-full\n");
    }
    void record(void *event, void *stream) {
        std::lock_guard guard(lock);
        points[event] = points[stream];
    }
    void order(void *stream, void *event) {
        std::lock_guard guard(lock);
        raise(points[stream], points[event]);
    }
    // The host knows that a stream or an event has ended.
    void end(void *point) {
        std::lock_guard guard(lock);
        raise(ended, points[point]);
    }
    void end_all() {
        std::lock_guard guard(lock);
        for (auto &[point, progress] : points) raise(ended, progress);
    }
    void forget(void *event) {
        std::lock_guard guard(lock);
        points.erase(event);
    }
};

void note_stream(void *stream, const char *name) {
    if (!stream || stream == cudaStreamLegacy) trace("default-stream %.120s\n", name);
}

// A call that no capture may contain.
cudaError_t uncaptured(const char *kind, const char *name) { return capturing ? refuse_in_capture(name) : trace("%s %s\n", kind, name); }

cudaError_t uncaptured_on(void *stream, const char *kind, const char *name) { return note_stream(stream, name), uncaptured(kind, name); }

cudaError_t queued_on(void *stream, const char *kind, const char *name) { return Queues::all().push(stream), uncaptured_on(stream, kind, name); }

bool is_broken(const Graph &graph) {
    const char *fault = getenv("NULL_DEVICE_BREAKS_CAPTURES");
    int device;
    unsigned long long count;
    return fault && sscanf(fault, "%d,%llu", &device, &count) == 2 && device == current_device && graph.id > count;
}

// Work on a stream. A copy within the device counts as a kernel of its graph.
cudaError_t enqueue(const char *kind, const char *name, void *stream) {
    if (!capturing) return Queues::all().push(stream), note_stream(stream, name), trace("%s %.120s\n", kind, name);
    if (stream != capturing->stream) return refuse_in_capture(name);
    capturing->is_invalid |= ++capturing->kernels > 8 && is_broken(*capturing);
    if (capturing->is_invalid) return last_error = cudaErrorStreamCaptureInvalidated;
    return trace("captured %.120s\n", name);
}

cudaStreamCaptureStatus capture_status(void *stream) {
    if (!capturing || capturing->stream != stream) return cudaStreamCaptureStatusNone;
    return capturing->is_invalid ? cudaStreamCaptureStatusInvalidated : cudaStreamCaptureStatusActive;
}

cudaError_t launch(const char *name, const Launch &how) {
    const auto &[grid, block, shared, stream] = how;
    size_t threads = size_t{block.x} * block.y * block.z;
    bool empty = !grid.x || !grid.y || !grid.z || !threads;
    bool fits = !empty && grid.y <= 65535 && grid.z <= 65535 && threads <= 1024 && shared <= size_t(card().shared_max);
    if (fits) return enqueue("launch", name ? name : "?", stream);
    trace("refused %.120s\n", name ? name : "?");
    return last_error = cudaErrorInvalidConfiguration;
}

const char *kernel_name(const void *kernel) {
    std::lock_guard guard(state().lock);
    return state().kernels[kernel];
}

int collective(const char *kind, const char *name, size_t count, Communicator *communicator, void *stream) {
    constexpr int INVALID_USAGE = 5;
    // The first collective of a group has one number.
    if (count > 1) delay(name);
    has_replayed = false;
    if (!communicator->agrees(capturing ? 'c' : 'l', count)) return trace("refused an %s unlike another rank's\n", name), INVALID_USAGE;
    if (!capturing) return Queues::all().push(stream), note_stream(stream, name), trace("%s %zu\n", kind, count);
    capturing->collectives.emplace_back(kind, count, communicator);
    return enqueue("launch", name, stream);
}

bool is_standard_input(int file) {
    struct stat own, input;
    return fstat(file, &own) == 0 && fstat(STDIN_FILENO, &input) == 0 && own.st_dev == input.st_dev && own.st_ino == input.st_ino;
}

int succeed() { return 0; }

}  // namespace

// These are named by their symbol, because the headers declare some with other arguments.
#define DEFINE(name, arguments, result) int null_##name arguments __asm__(#name); int null_##name arguments { return result; }
#define IGNORED(name) DEFINE(name, (), 0)
#define UNCAPTURED(kind, name) DEFINE(name, (), uncaptured(kind, #name))
#define WAITS_FOR_EVENT(name) DEFINE(name, (void *event), (Queues::all().end(event), uncaptured("wait", #name)))
#define WAITS_FOR_STREAM(name) DEFINE(name, (void *stream), (Queues::all().end(stream), uncaptured_on(stream, "wait", #name)))
#define RECORDS(name) DEFINE(name, (void *event, void *stream), (Queues::all().record(event, stream), trace("event " #name "\n")))
#define DESTROYS_EVENT(name) DEFINE(name, (long *event), (Queues::all().forget(event), delete event, 0))
#define CUBLAS(name) DEFINE(name, (), enqueue("launch", #name, cublas_stream))
#define CREATES_DISTINCT(name) DEFINE(name, (void **handle), give(handle, new long))
#define CREATES(name) DEFINE(name, (void **handle), give(handle, &state()))

extern "C" {

// The runtime: kernels

void **__cudaRegisterFatBinary(void *) { return reinterpret_cast<void **>(&state()); }
void __cudaRegisterFunction(void **, const char *kernel, char *, const char *name) {
    std::lock_guard guard(state().lock);
    state().kernels[kernel] = name;
}
IGNORED(__cudaRegisterFatBinaryEnd) IGNORED(__cudaRegisterVar) IGNORED(__cudaUnregisterFatBinary)
unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared, void *stream) { return give(&pushed, Launch{grid, block, shared, stream}); }
int __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared, void **stream) {
    *grid = pushed.grid, *block = pushed.block, *shared = pushed.shared;
    return give(stream, pushed.stream);
}
int __cudaGetKernel(const void **kernel, const void *host) { return give(kernel, host); }
int __cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments, size_t shared, void *stream) {
    // The host may read where each expert's rows end, which `searchsorted` gives as int32. The rows are spread evenly.
    if (const char *name = kernel_name(kernel); name && strstr(name, "searchsorted_cuda_kernelIliE")) {
        int64_t rows = *static_cast<int64_t *>(arguments[5]), experts = *static_cast<int64_t *>(arguments[6]);
        for (int64_t expert = 0; expert < experts; expert++) (*static_cast<int32_t **>(arguments[0]))[expert] = (expert + 1) * rows / experts;
    }
    return launch(kernel_name(kernel), {grid, block, shared, stream});
}
cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *how, const void *kernel, void **) {
    return launch(kernel_name(kernel), {how->gridDim, how->blockDim, how->dynamicSmemBytes, how->stream});
}
cudaError_t cudaFuncSetAttribute(const void *, cudaFuncAttribute which, int value) {
    bool too_much = which == cudaFuncAttributeMaxDynamicSharedMemorySize && value > card().shared_max;
    return too_much ? last_error = cudaErrorInvalidValue : cudaSuccess;
}
cudaError_t cudaFuncGetAttributes(cudaFuncAttributes *to, const void *) {
    *to = {};
    // LibTorch has no code for 8.9, so an L4 runs that for 8.6. CUB refuses a version that it was not compiled for.
    to->ptxVersion = to->binaryVersion = card().major == 8 ? 86 : 10 * card().major + card().minor;
    return give(&to->maxThreadsPerBlock, 1024);
}
cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *, int, size_t, unsigned) { return give(blocks, 2); }
cudaError_t cudaGetDriverEntryPointByVersion(const char *, void **to, unsigned, unsigned long long, cudaDriverEntryPointQueryResult *found) {
    if (found) *found = cudaDriverEntryPointSuccess;
    return give(to, reinterpret_cast<void *>(succeed));
}

cudaError_t cudaOccupancyMaxActiveClusters(int *clusters, const void *, const cudaLaunchConfig_t *) { return give(clusters, 66); }
DEFINE(cudaOccupancyMaxActiveBlocksPerMultiprocessor, (int *blocks), give(blocks, 2))
// Refuses what the driver's documentation of this call forbids.
int cuTensorMapEncodeTiled(void *, int, unsigned rank, void *address, const uint64_t *sizes, const uint64_t *strides, const uint32_t *box) {
    bool fits = rank >= 1 && rank <= 5 && uintptr_t(address) % 16 == 0;
    for (unsigned i = 0; i < rank; i++) fits &= sizes[i] > 0 && sizes[i] <= 1ull << 32 && box[i] > 0 && box[i] <= 256;
    for (unsigned i = 0; i + 1 < rank; i++) fits &= strides[i] % 16 == 0 && strides[i] < 1ull << 40;
    return fits ? 0 : (trace("refused cuTensorMapEncodeTiled\n"), 1);
}

// The runtime: devices

cudaError_t cudaGetDeviceCount(int *count) { return give(count, DEVICES); }
cudaError_t cudaGetDevice(int *which) { return give(which, current_device); }
cudaError_t cudaSetDevice(int which) { return give(&current_device, which); }
cudaError_t cudaDriverGetVersion(int *version) { return give(version, 13000); }
// The real runtime would ask the driver for these.
const char *cudaGetErrorName(cudaError_t) { return "NULL_DEVICE_ERROR"; }
const char *cudaGetErrorString(cudaError_t error) { return error == cudaErrorMemoryAllocation ? "out of memory" : "an error of the null device"; }
cudaError_t cudaPeekAtLastError() { return last_error; }
cudaError_t cudaGetLastError() {
    cudaError_t error = last_error;
    last_error = cudaSuccess;
    return error;
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp *to, int) {
    *to = {};
    strcpy(to->name, card().name);
    to->major = card().major, to->minor = card().minor, to->multiProcessorCount = card().processors, to->totalGlobalMem = card().memory;
    to->warpSize = 32, to->regsPerBlock = to->regsPerMultiprocessor = 65536;
    to->maxThreadsPerBlock = to->maxThreadsDim[0] = to->maxThreadsDim[1] = 1024, to->maxThreadsDim[2] = 64;
    to->maxGridSize[0] = 0x7fffffff, to->maxGridSize[1] = to->maxGridSize[2] = 65535;
    to->sharedMemPerBlock = 48 << 10, to->sharedMemPerBlockOptin = card().shared_max, to->sharedMemPerMultiprocessor = card().shared_max + 1024;
    to->maxThreadsPerMultiProcessor = card().threads_max, to->maxBlocksPerMultiProcessor = card().blocks_max;
    return cudaSuccess;
}
cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr which, int device) {
    switch (which) {
    case cudaDevAttrPciBusId: return give(value, device);
    case cudaDevAttrIntegrated: return give(value, getenv("NULL_DEVICE_INTEGRATED") ? 1 : 0);
    case cudaDevAttrMaxThreadsPerBlock: return give(value, 1024);
    case cudaDevAttrMaxGridDimX: return give(value, 0x7fffffff);
    case cudaDevAttrMaxSharedMemoryPerBlock: return give(value, 48 << 10);
    case cudaDevAttrWarpSize: return give(value, 32);
    case cudaDevAttrMultiProcessorCount: return give(value, card().processors);
    case cudaDevAttrComputeCapabilityMajor: return give(value, card().major);
    case cudaDevAttrComputeCapabilityMinor: return give(value, card().minor);
    case cudaDevAttrMaxSharedMemoryPerMultiprocessor: return give(value, card().shared_max + 1024);
    case cudaDevAttrMaxSharedMemoryPerBlockOptin: return give(value, card().shared_max);
    default: return give(value, 0);
    }
}
cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) { return *least = 0, give(greatest, -5); }
cudaError_t cudaDeviceGetPCIBusId(char *to, int room, int which) { return snprintf(to, room, "0000:%02x:00.0", which), cudaSuccess; }

// The runtime: memory and streams. Each process uses one device.

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) { return *free = card().memory - state().used, give(total, card().memory); }
cudaError_t cudaMalloc(void **to, size_t bytes) {
    if (capturing && capture_mode != cudaStreamCaptureModeRelaxed) return refuse_in_capture("cudaMalloc");
    auto &[lock, kernels, allocations, used] = state();
    std::lock_guard guard(lock);
    if (bytes > card().memory - used) return trace("out-of-memory %zu\n", bytes), last_error = cudaErrorMemoryAllocation;
    *to = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    allocations[*to] = bytes;
    return trace("used %zu on %d\n", used += bytes, current_device);
}
cudaError_t cudaFree(void *memory) {
    if (capturing) return refuse_in_capture("cudaFree");
    auto &[lock, kernels, allocations, used] = state();
    std::lock_guard guard(lock);
    if (auto freed = allocations.extract(memory)) munmap(memory, freed.mapped()), used -= freed.mapped();
    return trace("used %zu on %d\n", used, current_device);
}
cudaError_t cudaHostAlloc(void **to, size_t bytes, unsigned) { return capturing ? refuse_in_capture("cudaHostAlloc") : give(to, malloc(bytes)); }
cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
    if (capturing) return kind == cudaMemcpyDeviceToDevice ? enqueue("copy", "cudaMemcpyAsync", stream) : refuse_in_capture("cudaMemcpyAsync");
    if (kind == cudaMemcpyHostToDevice) delay("upload");
    if (bytes <= COPY_BYTES_MAX) memmove(to, from, bytes);
    if (kind == cudaMemcpyDeviceToHost) clear_download(to, bytes);
    Queues::all().push(stream), note_stream(stream, "cudaMemcpyAsync");
    return trace("%s %zu\n", kind == cudaMemcpyHostToDevice ? "upload" : kind == cudaMemcpyDeviceToHost ? "download" : "copy", bytes);
}
cudaError_t cudaMemsetAsync(void *, int, size_t, cudaStream_t stream) { return enqueue("launch", "cudaMemsetAsync", stream); }
WAITS_FOR_STREAM(cudaStreamSynchronize) WAITS_FOR_EVENT(cudaEventSynchronize)
DEFINE(cudaDeviceSynchronize, (), (Queues::all().end_all(), uncaptured("wait", "cudaDeviceSynchronize")))
CREATES_DISTINCT(cudaStreamCreateWithPriority) CREATES_DISTINCT(cudaEventCreateWithFlags) CREATES_DISTINCT(cudaEventCreate)
RECORDS(cudaEventRecord) RECORDS(cudaEventRecordWithFlags) DESTROYS_EVENT(cudaEventDestroy)
DEFINE(cudaStreamWaitEvent, (void *stream, void *event), (Queues::all().order(stream, event), trace("event cudaStreamWaitEvent\n")))
DEFINE(cudaEventQuery, (void *event), capturing ? refuse_in_capture("cudaEventQuery") : (Queues::all().end(event), 0))

// The runtime: graphs

cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode *mode) { return std::swap(*mode, capture_mode), cudaSuccess; }
cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode) {
    static std::atomic<unsigned long long> captures;
    delay("cudaStreamBeginCapture");
    if (capturing || !stream || stream == cudaStreamLegacy) {
        return trace("refused cudaStreamBeginCapture\n"), last_error = cudaErrorStreamCaptureUnsupported;
    }
    capturing = new Graph{stream, ++captures};
    return trace("capture\n");
}
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t *graph) {
    if (capture_status(stream) == cudaStreamCaptureStatusNone) return last_error = cudaErrorIllegalState;
    Graph *ended = std::exchange(capturing, nullptr);
    if (ended->is_invalid) return delete ended, *graph = nullptr, last_error = cudaErrorStreamCaptureInvalidated;
    return give(graph, reinterpret_cast<cudaGraph_t>(ended));
}
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus *status) { return give(status, capture_status(stream)); }
DEFINE(cudaStreamGetCaptureInfo, (void *stream, int *status, unsigned long long *id),
       (id && capturing ? give(id, capturing->id) : cudaSuccess, give(status, capture_status(stream))))
DEFINE(cudaGraphGetNodes, (Graph *graph, void *, size_t *nodes), give(nodes, graph->kernels))
DEFINE(cudaGraphInstantiateWithFlags, (Graph **ready, Graph *graph), give(ready, new Graph(*graph)))
CREATES(cudaUserObjectCreate) IGNORED(cudaGraphRetainUserObject) IGNORED(cudaUserObjectRelease)
DEFINE(cudaGraphDestroy, (Graph *graph), (delete graph, 0)) DEFINE(cudaGraphExecDestroy, (Graph *graph), (delete graph, 0))
cudaError_t cudaGraphLaunch(cudaGraphExec_t ready, cudaStream_t stream) {
    const Graph &graph = *reinterpret_cast<Graph *>(ready);
    if (cudaError_t error = queued_on(stream, "graph", "cudaGraphLaunch")) return error;
    for (auto [kind, count, communicator] : graph.collectives) {
        if (!communicator->agrees('r', count)) return trace("refused a replay unlike another rank's\n"), last_error = cudaErrorLaunchFailure;
        trace("replayed 0 %s %zu\n", kind, count);
        has_replayed = true;
    }
    return trace("replayed %zu\n", graph.kernels);
}

// cuBLAS

DEFINE(cublasCreate_v2, (void **handle), capturing ? refuse_in_capture("cublasCreate") : give(handle, &state()))
DEFINE(cublasSetStream_v2, (void *, void *stream), give(&cublas_stream, stream))
IGNORED(cublasDestroy_v2) IGNORED(cublasSetWorkspace_v2) IGNORED(cublasSetMathMode)
IGNORED(cublasGetMathMode) IGNORED(cublasGetPointerMode_v2) IGNORED(cublasSetPointerMode_v2)
CUBLAS(cublasGemmEx) CUBLAS(cublasGemmBatchedEx) CUBLAS(cublasGemmStridedBatchedEx) CUBLAS(cublasSgemm_v2) CUBLAS(cublasSgemv_v2)
CUBLAS(cublasSgemmStridedBatched) CUBLAS(cublasStrsm_v2) CUBLAS(cublasStrsmBatched)
using Pointer = void *;
DEFINE(cublasLtMatmul, (Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer, Pointer,
                        size_t, void *stream), enqueue("launch", "cublasLtMatmul", stream))
int cublasLtMatmulAlgoGetHeuristic(void *, void *, void *, void *, void *, void *, void *, int, void *, int *found) { return give(found, 1); }

// NCCL

int ncclGetUniqueId(UniqueId *id) {
    static std::atomic<int> made;
    return snprintf(id->name, sizeof id->name, "nccl-%d-%d", getpid(), made++), 0;
}
int ncclCommInitRankConfig(Communicator **to, int size, UniqueId id, int rank) {
    delay("ncclCommInitRankConfig");
    std::string path = std::string(getenv("NULL_DEVICE_TRACE")) + "/" + id.name;
    return give(to, new Communicator{open(path.c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600), 0, rank, size});
}
int ncclCommUserRank(Communicator *communicator, int *rank) { return give(rank, communicator->rank); }
int ncclCommCount(Communicator *communicator, int *size) { return give(size, communicator->size); }
IGNORED(ncclGroupStart) IGNORED(ncclGroupEnd) IGNORED(ncclCommDeregister)
DEFINE(ncclCommRegister, (void *, void *memory, size_t, void **handle), give(handle, memory))
IGNORED(ncclCommAbort) IGNORED(ncclCommFinalize) IGNORED(ncclCommDestroy)
int ncclCommGetAsyncError(void *, int *error) { return give(error, 0); }
int ncclAllReduce(void *, void *, size_t count, int, int, Communicator *communicator, void *stream) {
    return collective("all-reduce", "ncclAllReduce", count, communicator, stream);
}
int ncclAllGather(void *, void *, size_t count, int, Communicator *communicator, void *stream) {
    return collective("all-gather", "ncclAllGather", count, communicator, stream);
}
int ncclReduceScatter(void *, void *, size_t count, int, int, Communicator *communicator, void *stream) {
    return collective("reduce-scatter", "ncclReduceScatter", count, communicator, stream);
}
int ncclSend(void *, size_t count) { return trace("send %zu\n", count); }
int ncclRecv(void *, size_t count) { return trace("receive %zu\n", count); }

// A rank's link to the first is its standard input. Up to four bytes are a length or a heartbeat.

long null_recv(int socket, void *to, size_t room, int flags) __asm__("recv");
long null_recv(int socket, void *to, size_t room, int flags) {
    static const bool is_traced = getenv("NULL_DEVICE_TRACES_LINKS");
    long bytes = syscall(SYS_recvfrom, socket, to, room, flags, nullptr, nullptr);
    if (is_traced && bytes > 0 && room > 4 && is_standard_input(socket)) trace("link %ld\n", bytes);
    return bytes;
}

// The driver

DEFINE(cuInit, (), (delay("cuInit"), 0)) IGNORED(cuDevicePrimaryCtxRelease_v2)
DEFINE(cuCtxSynchronize, (), capturing ? refuse_in_capture("cuCtxSynchronize") : (Queues::all().end_all(), 0))
DEFINE(cuMemHostRegister_v2, (void *memory, size_t bytes), Registered::all().add(memory, bytes) ? cudaSuccess : cudaErrorInvalidValue)
DEFINE(cuMemHostUnregister, (void *memory), Registered::all().remove(memory) ? cudaSuccess : cudaErrorInvalidValue)
IGNORED(cuModuleUnload) IGNORED(cuStreamDestroy_v2) UNCAPTURED("upload", cuMemcpy2DAsync_v2)
WAITS_FOR_STREAM(cuStreamSynchronize) WAITS_FOR_EVENT(cuEventSynchronize) DESTROYS_EVENT(cuEventDestroy_v2)
DEFINE(cuEventQuery, (void *event), (Queues::all().end(event), 0))
DEFINE(cuEventRecord, (void *event, void *stream), (Queues::all().record(event, stream), uncaptured("event", "cuEventRecord")))
DEFINE(cuStreamWaitEvent, (void *stream, void *event), (Queues::all().order(stream, event), uncaptured("event", "cuStreamWaitEvent")))
DEFINE(cuMemcpyHtoDAsync_v2, (void *, void *from, size_t bytes, void *stream),
       Registered::all().may_copy(from, bytes) ? queued_on(stream, "upload", "cuMemcpyHtoDAsync_v2") : cudaErrorInvalidValue)
CREATES(cuDevicePrimaryCtxRetain) CREATES_DISTINCT(cuStreamCreate) CREATES_DISTINCT(cuEventCreate)
DEFINE(cuModuleLoadData, (void **module), (delay("cuModuleLoadData"), give(module, &state())))
int cuDriverGetVersion(int *version) { return cudaDriverGetVersion(version); }
int cuDeviceGetAttribute(int *value, cudaDeviceAttr which, int device) { return cudaDeviceGetAttribute(value, which, device); }
int cuMemGetInfo_v2(size_t *free, size_t *total) { return cudaMemGetInfo(free, total); }
int cuGetErrorName(int, const char **name) { return give(name, "NULL_DEVICE_ERROR"); }
int cuGetErrorString(int, const char **text) { return give(text, "an error of the null device"); }
int cuDeviceGet(int *device, int ordinal) { return give(device, ordinal); }
int cuDeviceGetName(char *to, int room, int) { return snprintf(to, room, "%s", card().name), 0; }
int cuDevicePrimaryCtxGetState(int, unsigned *flags, int *active) { return *flags = 0, give(active, 1); }
int cuCtxGetCurrent(void **context) { return give(context, current_context); }
int cuCtxSetCurrent(void *context) { return give(&current_context, context); }
int cuMemHostGetDevicePointer_v2(void **to, void *memory) { return give(to, memory); }
// The engine downloads to pageable memory, which blocks.
int cuMemcpyDtoHAsync_v2(void *to, void *from, size_t bytes, void *stream) {
    if (capturing) return refuse_in_capture("cuMemcpyDtoHAsync");
    memcpy(to, from, bytes), clear_download(to, bytes);
    return note_stream(stream, "cuMemcpyDtoHAsync_v2"), trace("download %zu blocking\n", bytes);
}
int cuModuleGetFunction(char **function, void *, const char *name) { return give(function, strdup(name)); }
// NVRTC asks for the driver's cache of compiled code. A table begins with its size.
int cuGetExportTable(const void **table, const void *) {
    static const size_t empty[64] = {};
    return give(table, empty);
}
int cuLaunchKernel(const char *name, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned, unsigned, unsigned shared, void *stream, void **arguments) {
    // The sampler gives each sequence some token, so that it goes on.
    static unsigned sampled;
    for (unsigned row = 0; row < x && strcmp(name, "sample") == 0; row++) {
        unsigned *result = *static_cast<unsigned **>(arguments[3]) + 2 * row;
        result[0] = 40 + (++sampled * 2654435761u >> 16) % 150, result[1] = 0;
        if (has_equal_logits()) reinterpret_cast<float *>(result)[1] = -std::log(float(*static_cast<unsigned *>(arguments[1])));
    }
    // Sampling options leave some token, and every score is 0.
    if (strcmp(name, "edit_logits") == 0) {
        memset(*static_cast<unsigned **>(arguments[4]), 0, sizeof(unsigned) * x * *static_cast<unsigned *>(arguments[5]));
    }
    return launch(name, {{x, y, z}, threads, shared, stream});
}

}
