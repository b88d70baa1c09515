// A C interface to at::cuda::CUDAGraph, which also gives a graph a private pool in LibTorch's allocator, and to LibTorch's current stream.
//
// Its header needs CUDA's, which a build does not have. So the functions are found by their symbols in the LibTorch 2.16 that a GPU node
// has opened. tests/cuda checks the declarations below against the real headers.

#include <dlfcn.h>

#include <cstdint>
#include <stdexcept>
#include <string>
#include <utility>

namespace {

// c10::cuda::CUDAStream.
struct Stream {
    int8_t device_type, device_index;
    int64_t id;
};

// Storage for an at::cuda::CUDAGraph.
struct alignas(16) Graph {
    char bytes[1024];
};

// c10::MempoolId_t.
using Pool = std::pair<unsigned long long, unsigned long long>;

// cudaStreamCaptureModeThreadLocal: other threads, such as NCCL's watchdog, may go on calling CUDA.
constexpr int THREAD_LOCAL = 1;

thread_local std::string graph_error;

template <class Result, class... Arguments> Result call(const char *symbol, Arguments... arguments) {
    void *function = dlsym(RTLD_DEFAULT, symbol);
    if (!function) throw std::runtime_error(std::string("this LibTorch has no ") + symbol);
    return reinterpret_cast<Result (*)(Arguments...)>(function)(arguments...);
}

template <class Body> bool graph_caught(Body body) {
    try {
        body();
        return true;
    } catch (const std::exception &error) {
        // A backtrace follows the first line.
        graph_error = error.what();
        graph_error = graph_error.substr(0, graph_error.find('\n'));
    } catch (...) {
        graph_error = "unknown exception";
    }
    return false;
}

void set_stream(Stream stream) { call<void>("_ZN3c104cuda20setCurrentCUDAStreamENS0_10CUDAStreamE", stream); }

}  // namespace

extern "C" {

const char *millrace_graph_error() { return graph_error.c_str(); }

// Makes `stream` LibTorch's stream for this thread, and gives the one before.
bool millrace_stream_enter(void *stream, int8_t device, Stream *outer) {
    return graph_caught([&] {
        *outer = call<Stream>("_ZN3c104cuda20getCurrentCUDAStreamEa", device);
        set_stream(call<Stream>("_ZN3c104cuda21getStreamFromExternalEP11CUstream_sta", stream, device));
    });
}

void millrace_stream_leave(const Stream *outer) {
    graph_caught([&] { set_stream(*outer); });
}

// Starts to capture the current stream. The graph shares the memory of `sibling`, if there is one.
bool millrace_graph_begin(int8_t device, Graph *sibling, Graph **out) {
    return graph_caught([&] {
        // A graph is of the thread's current device, which operators set only while they run.
        call<void>("_ZN3c104cuda10set_deviceEab", device, false);
        Pool pool = sibling ? call<Pool>("_ZN2at4cuda9CUDAGraph4poolEv", sibling) : Pool{};
        *out = new Graph;
        call<void>("_ZN2at4cuda9CUDAGraphC1Eb", *out, false);
        call<void>("_ZN2at4cuda9CUDAGraph13capture_beginESt4pairIyyE21cudaStreamCaptureMode", *out, pool, THREAD_LOCAL);
    });
}

// After a failure the allocator may still point to the graph, so it must not be closed.
bool millrace_graph_end(Graph *graph) {
    return graph_caught([&] { call<void>("_ZN2at4cuda9CUDAGraph11capture_endEv", graph); });
}

bool millrace_graph_replay(Graph *graph) {
    return graph_caught([&] { call<void>("_ZN2at4cuda9CUDAGraph6replayEv", graph); });
}

void millrace_graph_close(Graph *graph) {
    graph_caught([&] { call<void>("_ZN2at4cuda9CUDAGraphD1Ev", graph); });
    delete graph;
}

}
