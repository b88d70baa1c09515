// As much of NVIDIA's driver and of NVRTC as `cuda::Gpu` calls. The device is the processor: its memory is this process's, what is launched has run
// when the call returns, and machine code is the path of a shared library. Compiled with BESIDE, the folder of this file, and FOLDER, one to write to.
// After `mock_defer`, work stays in its stream until somebody waits for it. With DECOY, NVRTC refuses everything.
// MOCK_DRIVER_FAULT plants a fault: launches of kernels whose names begin with its value succeed and do nothing.
// With `graphs`, that is attention in the padded steps of CUDA graphs. faults.h has subtler ones. With `illegal-KERNEL`, that kernel
// touches an illegal address, and every later call fails. With `illegal-history`, that is a gather of over 3,000 tokens.
// With `padded-run-N`, rank 1 computes no attention the Nth time that it runs the same padded step of three short sequences.
// A test in the same process writes its fault to FAULT_FILE instead.
// `late-uploads` is no fault: uploads by layer run only when somebody waits for them. With `late-prefetches`, prefetches do.
// `prefetches-land` runs those that still wait just before the next attention kernel. It may be followed by a `no-wait-for-N`.
//
// MOCK_DRIVER_STREAMS times all side streams. With `late`, their work runs when somebody waits for it or has polled it often. With a
// seed, some of it runs earlier, at random. The default stream still runs at once, as LibTorch's CPU operators do, so a side stream
// that has not waited for it is refused instead. The faults `no-wait-for-N` and `no-wait-by-N` drop the waits for and by side stream N
// of a `Gpu`: 0 spills, 1 prefetches, and 2 uploads by layer.
// MOCK_DRIVER_BACKWARDS reverses the order of each block's threads. MOCK_DRIVER_SANITIZE compiles kernels with sanitizers, and needs libasan preloaded.

#include <dlfcn.h>
#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <deque>
#include <fstream>
#include <functional>
#include <iterator>
#include <map>
#include <random>
#include <string>

#include "cublas.h"
#include "faults.h"
#include "registered.h"

typedef int Result;
typedef unsigned long long Address;
static const Result OK = 0, INVALID_VALUE = 1, INVALID_CONTEXT = 201, ILLEGAL_STATE = 401, NOT_FOUND = 500, NOT_READY = 600, ILLEGAL_ADDRESS = 700, COMPILATION = 6;

struct Launch {
    unsigned x, y, z, threads, backwards;
};
struct Module {
    void *library;
    bool (*run)(const char *, Launch, void **);
};
struct Function {
    Module *module;
    std::string name;
};

// Each thread chooses its context, as with a real driver.
static char context;
static thread_local void *current;
static bool is_lost;
static Result chosen() { return is_lost ? ILLEGAL_ADDRESS : current == &context ? OK : INVALID_CONTEXT; }

struct Stream {
    std::deque<std::function<void()>> work;
    size_t done = 0;
    bool is_deferred = false;
    // Its number among the side streams of its `Gpu`.
    int role = -1;
    // The point of the default stream that it has waited for.
    size_t joined = 0;
};
// The point of a stream after `count` pieces of work.
struct Event {
    Stream *stream;
    size_t count;
    unsigned polls = 0;
    void wait() const {
        while (stream->done < count) {
            stream->work.front()();
            stream->work.pop_front();
            stream->done++;
        }
    }
};

// The first is the default stream.
static std::deque<Stream> streams(1);
static bool deferred;
static size_t pending_copies;
static Stream *launching;
static const char *const timing = getenv("MOCK_DRIVER_STREAMS");
// Late work runs after so many polls of its event, because a caller may do nothing but poll.
static const unsigned POLLS_MAX = 16;
// A `Gpu` loads its kernels, and then makes its streams.
static int next_role;
static const int PREFETCHES = 1;
// The points of the default stream after its last kernel or copy, and after the last that the host has waited for.
static size_t computed, synchronized;

static std::string contents(const char *path) {
    std::ifstream file(path);
    return {std::istreambuf_iterator<char>(file), {}};
}
static std::string planted() {
#ifdef FAULT_FILE
    return contents(FAULT_FILE);
#else
    return getenv("MOCK_DRIVER_FAULT") ? getenv("MOCK_DRIVER_FAULT") : "";
#endif
}

// How often a padded step with these contexts has run, which are five numbers for each row. 0 for other steps than the check of ranks.
static unsigned padded_run(const unsigned *contexts, unsigned rows) {
    static std::map<unsigned, unsigned> runs;
    static unsigned last;
    const char *rank = getenv("MILLRACE_INTERNAL_RANK");
    if (!rank || strcmp(rank, "1") != 0 || rows != 4) return 0;
    unsigned end = contexts[1];
    if (end > 8 || contexts[6] + 2 != end || contexts[11] + 3 != end) return 0;
    // Each layer has the same contexts.
    if (end != last) runs[last = end]++;
    return runs[end];
}

static Event end_of(Stream *stream) {
    stream = stream ? stream : &streams[0];
    return {stream, stream->done + stream->work.size()};
}
// With a seed, sometimes runs the next piece of work of each side stream.
static void advance() {
    if (!timing || strcmp(timing, "late") == 0) return;
    static std::mt19937 random(atoi(timing));
    for (Stream &stream : streams)
        if (!stream.work.empty() && random() % 8 == 0) Event{&stream, stream.done + 1}.wait();
}
// Call before a kernel or a copy. False if it could run beside earlier work of the default stream.
static bool is_ordered(Stream *stream) {
    if (!stream) computed = end_of(stream).count + 1;
    return !timing || !stream || std::max(stream->joined, synchronized) >= computed;
}
static void synchronize(Event at) {
    at.wait();
    if (at.stream == &streams[0]) synchronized = std::max(synchronized, at.count);
}
static void submit(Stream *stream, std::function<void()> work) {
    advance();
    if (stream && stream->role == PREFETCHES && planted() == "late-prefetches") stream->is_deferred = true;
    end_of(stream).stream->work.push_back(work);
    if (!deferred && !end_of(stream).stream->is_deferred) end_of(stream).wait();
}
// The default stream comes last, so that a side stream that should have waited for it is found out.
static void run_all() {
    for (size_t index = streams.size(); index-- > 0;) synchronize(end_of(&streams[index]));
}

extern "C" {
Result cuInit(unsigned) { return OK; }
Result cuGetErrorName(Result, const char **name) { return *name = "an error", OK; }
Result cuGetErrorString(Result, const char **text) { return *text = "of the tests' driver", OK; }
Result cuDeviceGet(int *device, int ordinal) { return *device = ordinal, ordinal == 0 ? OK : INVALID_VALUE; }
Result cuDeviceGetName(char *name, int room, int) { return snprintf(name, room, "mock driver (not a GPU)"), OK; }
// 75 asks for the major compute capability.
Result cuDeviceGetAttribute(int *value, int attribute, int) { return *value = attribute == 75 ? 9 : 0, OK; }
Result cuDevicePrimaryCtxRetain(void **to, int) { return *to = &context, OK; }
Result cuDevicePrimaryCtxRelease_v2(int) { return OK; }
Result cuCtxGetCurrent(void **to) { return *to = current, OK; }
Result cuCtxSetCurrent(void *which) { return current = which, OK; }
Result cuCtxSynchronize() { return run_all(), chosen(); }
Result cuDriverGetVersion(int *version) { return *version = 13000, OK; }
Result cuMemGetInfo_v2(size_t *free, size_t *total) { return *free = 23ull << 30, *total = 24ull << 30, chosen(); }

// 1 is CU_STREAM_NON_BLOCKING: any other stream would wait for the default one, and the default one for it.
Result cuStreamCreate(Stream **stream, unsigned flags) {
    *stream = &streams.emplace_back();
    (*stream)->is_deferred = timing != nullptr;
    (*stream)->role = next_role++;
    return flags == 1 ? chosen() : INVALID_VALUE;
}
Result cuStreamDestroy_v2(Stream *stream) { return timing ? end_of(stream).wait(), OK : OK; }
Result cuStreamSynchronize(Stream *stream) { return synchronize(end_of(stream)), chosen(); }
Result cuStreamWaitEvent(Stream *stream, Event *event, unsigned) {
    std::string fault = planted();
    if (fault.find("no-wait-for-" + std::to_string(event->stream->role)) != fault.npos) return chosen();
    if (stream && fault == "no-wait-by-" + std::to_string(stream->role)) return chosen();
    if (stream && event->stream == &streams[0]) stream->joined = std::max(stream->joined, event->count);
    return submit(stream, [at = *event] { at.wait(); }), chosen();
}
Result cuEventCreate(Event **event, unsigned) { return *event = new Event{&streams[0], 0}, chosen(); }
Result cuEventDestroy_v2(Event *event) { return delete event, OK; }
Result cuEventRecord(Event *event, Stream *stream) { return *event = end_of(stream), chosen(); }
Result cuEventQuery(Event *event) {
    advance();
    if (timing && ++event->polls > POLLS_MAX) event->wait();
    if (event->stream->done < event->count) return NOT_READY;
    return synchronize(*event), OK;
}
Result cuEventSynchronize(Event *event) { return synchronize(*event), chosen(); }

// For the tests.
size_t mock_defer() { return deferred = true; }
size_t mock_run_all() { return run_all(), 0; }
size_t mock_pending_copies() { return pending_copies; }

Result cuMemHostRegister_v2(void *memory, size_t bytes, unsigned) { return Registered::all().add(memory, bytes) ? chosen() : INVALID_VALUE; }
Result cuMemHostUnregister(void *memory) { return Registered::all().remove(memory) ? chosen() : INVALID_VALUE; }
Result cuMemHostGetDevicePointer_v2(Address *to, void *memory, unsigned) { return *to = (Address)memory, chosen(); }
Result cuMemcpyHtoDAsync_v2(Address to, const void *from, size_t bytes, Stream *stream) {
    if (!Registered::all().may_copy(from, bytes)) return INVALID_VALUE;
    if (!is_ordered(stream)) return ILLEGAL_STATE;
    pending_copies++;
    submit(stream, [=] { memcpy((void *)to, from, bytes), pending_copies--; });
    return chosen();
}

Result cuModuleLoadData(Module **module, const char *path) {
    void *library = dlopen(path, RTLD_NOW);
    if (!library) return INVALID_VALUE;
    next_role = 0;
    *(void (**)(std::function<void()>))dlsym(library, "enqueue") = [](std::function<void()> work) { submit(launching, work); };
    *module = new Module{library, (bool (*)(const char *, Launch, void **))dlsym(library, "run")};
    return chosen();
}
Result cuModuleUnload(Module *module) { return delete module, OK; }
Result cuModuleGetFunction(Function **function, Module *module, const char *name) {
    *function = new Function{module, name};
    return dlsym(module->library, name) ? OK : NOT_FOUND;
}
Result cuLaunchKernel(Function *function, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned, unsigned, unsigned,
                      Stream *stream, void **args, void **) {
    // A slow bus: each upload of a layer takes so many microseconds more.
    if (const char *us = getenv("MOCK_DRIVER_UPLOAD_US"); us && function->name.rfind("load_layer", 0) == 0) usleep(atoi(us));
    if (x == 0 || y == 0 || z == 0 || y > 65535 || z > 65535) return INVALID_VALUE;
    // Only the steps that a GPU would replay as graphs pass attention no table length.
    bool is_padded = function->name.rfind("attend", 0) == 0 && *(unsigned *)args[4] == 0;
    std::string fault = planted();
    if (fault == "illegal-" + function->name || (is_padded && fault == "illegal-graphs")) return is_lost = true, OK;
    if (fault == "illegal-history" && function->name == "gather" && *(unsigned *)args[3] > 3000) return is_lost = true, OK;
    if (is_lost || (!fault.empty() && function->name.rfind(fault, 0) == 0) || (is_padded && fault == "graphs")) return chosen();
    if (is_padded && fault.rfind("padded-run-", 0) == 0 && fault == "padded-run-" + std::to_string(padded_run(*(unsigned **)args[5], z)))
        return chosen();
    if (fault == "late-uploads" && function->name.rfind("load_layer", 0) == 0) stream->is_deferred = true;
    bool attends = function->name == "gather" || function->name.rfind("attend", 0) == 0;
    if (attends && fault.rfind("prefetches-land", 0) == 0)
        for (Stream &other : streams)
            if (other.role == PREFETCHES) end_of(&other).wait();
    if (!is_ordered(stream)) return ILLEGAL_STATE;
    Tampered tampered(fault, function->name, y, z, args);
    launching = stream;
    bool known = function->module->run(function->name.c_str(), {x, y, z, threads, getenv("MOCK_DRIVER_BACKWARDS") != nullptr}, args);
    return known ? chosen() : NOT_FOUND;
}

Result cuMemcpyDtoHAsync_v2(void *to, Address from, size_t bytes, Stream *stream) {
    return submit(stream, [=] { memcpy(to, (void *)from, bytes); }), chosen();
}

Result nvrtcCreateProgram(std::string **program, const char *text, const char *, int, const char **, const char **) {
    return *program = new std::string(text), OK;
}
Result nvrtcDestroyProgram(std::string **program) { return delete *program, OK; }
Result nvrtcCompileProgram(std::string *program, int, const char **) {
#ifdef DECOY
    return COMPILATION;
#endif
    // A library is named for all that goes into it, so that processes and runs share it.
    std::string compiler = std::string(getenv("CXX") ? getenv("CXX") : "c++") + " " FLAGS;
    // The fibers' stacks are not the sanitizer's to track.
    if (getenv("MOCK_DRIVER_SANITIZE")) compiler += " -fsanitize=address,alignment,bounds -fno-sanitize-recover=all --param asan-stack=0";
    std::string text = contents(BESIDE "/processor.h") + *program + "\n" + contents(BESIDE "/launches.h");
    std::string path = FOLDER "/kernels-" + std::to_string(std::hash<std::string>()(compiler + text)) + ".so", source = path + ".cpp";
    int lock = open(source.c_str(), O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    flock(lock, LOCK_EX);
    bool compiled = access(path.c_str(), R_OK) == 0;
    if (!compiled) {
        std::ofstream(source) << text;
        std::string partial = path + ".partial", command = compiler + " -o '" + partial + "' '" + source + "'";
        compiled = system(command.c_str()) == 0 && rename(partial.c_str(), path.c_str()) == 0;
    }
    close(lock);
    return *program = path, compiled ? OK : COMPILATION;
}
Result nvrtcGetProgramLogSize(std::string *, size_t *bytes) { return *bytes = 1, OK; }
Result nvrtcGetProgramLog(std::string *, char *log) { return *log = 0, OK; }
Result nvrtcGetCUBINSize(std::string *program, size_t *bytes) { return *bytes = program->size() + 1, OK; }
Result nvrtcGetCUBIN(std::string *program, char *to) { return strcpy(to, program->c_str()), OK; }
}
