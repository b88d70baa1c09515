// A C interface to c10d. Only `millrace_group_open` knows the backend: every operation is a virtual call on `c10d::Backend`.
// A tensor is an `at::Tensor *`. A function returns false on failure, and `millrace_c10d_error` then has the cause.

#include <cstdlib>
#include <dlfcn.h>
#include <netdb.h>
#include <sched.h>

#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

namespace {

using Store = c10::intrusive_ptr<c10d::Store>;
using Backend = c10::intrusive_ptr<c10d::Backend>;
using Work = c10::intrusive_ptr<c10d::Work>;
using Tensors = std::vector<at::Tensor>;
using std::chrono::milliseconds;

// The caller watches its peers. A short timeout here would also expire when the whole machine is paused.
constexpr milliseconds TIMEOUT = std::chrono::hours(24);
constexpr milliseconds STORE_TIMEOUT = std::chrono::minutes(10);

struct Group {
    Backend backend;
    // Sends that nobody has waited for, oldest first, each with its tensor.
    std::deque<std::pair<Work, at::Tensor>> sends;
};

thread_local std::string last_error;

template <class Body> bool caught(Body body) {
    try {
        body();
        return true;
    } catch (const c10::Error &error) {
        last_error = error.what_without_backtrace();
    } catch (const std::exception &error) {
        last_error = error.what();
    } catch (...) {
        last_error = "unknown exception";
    }
    return false;
}

// LibTorch's flight recorder keeps all groups of a process in one map, which their first collectives can corrupt from different threads.
// Nothing here reads the recorder. This runs before main, while there is one thread, and leaves a value that the user has set.
__attribute__((constructor)) void turn_off_flight_recorder() { setenv("TORCH_FR_BUFFER_SIZE", "0", 0); }

// Threads that start during its life do not preempt others when they wake. Where ranks have no spare processor, Gloo's threads otherwise
// interrupt each other and spin on each other's locks.
struct BatchScheduling {
    sched_param priority{};
    bool is_set = sched_getscheduler(0) == SCHED_OTHER && sched_setscheduler(0, SCHED_BATCH, &priority) == 0;
    ~BatchScheduling() {
        if (is_set) sched_setscheduler(0, SCHED_OTHER, &priority);
    }
};

// The default device would listen on whatever the host's name resolves to.
Backend open_gloo(const Store &store, int rank, int size, const char *address) {
    auto options = c10d::ProcessGroupGloo::Options::create(TIMEOUT);
    options->devices.push_back(c10d::ProcessGroupGloo::createDeviceForHostname(address));
    options->threads = 1;
    BatchScheduling for_the_worker_thread;
    return c10::make_intrusive<c10d::ProcessGroupGloo>(store, rank, size, options);
}

// nccl.cpp is a library of its own, which the caller opens after libtorch_cuda.so. NCCL reads its interface from
// the environment, once for each process.
Backend open_nccl(const Store &store, int rank, int size, int gpu, const char *address) {
    if (!strcmp(address, "127.0.0.1") && !getenv("NCCL_SOCKET_IFNAME")) setenv("NCCL_SOCKET_IFNAME", "lo", 0);
    auto open = (void (*)(const Store &, int, int, int, milliseconds, Backend &))dlsym(RTLD_DEFAULT, "millrace_open_nccl");
    TORCH_CHECK(open, "libmillrace_nccl.so is not loaded");
    Backend backend;
    open(store, rank, size, gpu, TIMEOUT, backend);
    return backend;
}

// With NCCL this keeps a collective on the current stream.
template <class Options> Options in_order() {
    Options options;
    options.asyncOp = false;
    return options;
}

// NCCL returns no work for a collective on the current stream.
void finish(const Work &work) {
    if (work) work->wait();
}

}  // namespace

extern "C" {

// Replaces libc's in this process. TCPStore looks up the name of every address just to log it, even on loopback, and has no switch for
// that. With an unreachable name server each rank would wait for the resolver's timeout. Nothing else in a node asks for names.
int getnameinfo(const sockaddr *address, socklen_t length, char *host, socklen_t host_max, char *port, socklen_t port_max, int flags) {
    static auto real = (decltype(&getnameinfo))dlsym(RTLD_NEXT, "getnameinfo");
    return real(address, length, host, host_max, port, port_max, flags | NI_NUMERICHOST);
}

const char *millrace_c10d_error() { return last_error.c_str(); }

// The server passes a bound socket and clients pass -1. Without one, TCPStore would listen on all interfaces.
bool millrace_store_open(const char *address, uint16_t port, int listener, Store **out) {
    return caught([&] {
        // c10d's warnings about lost peers would break the format of the log, which names the cause anyway.
        FLAGS_caffe2_log_level = FLAGS_caffe2_log_level == c10::GLOG_WARNING ? c10::GLOG_ERROR : FLAGS_caffe2_log_level;
        c10d::TCPStoreOptions options;
        options.port = port;
        options.isServer = listener >= 0;
        options.waitWorkers = false;
        options.timeout = STORE_TIMEOUT;
        if (options.isServer) options.masterListenFd = listener;
        *out = new Store(c10::make_intrusive<c10d::TCPStore>(address, options));
    });
}

void millrace_store_close(Store *store) { delete store; }

// A negative `gpu` means the CPU.
bool millrace_group_open(const Store *store, const char *name, int rank, int size, int gpu, const char *address, Group **out) {
    return caught([&] {
        Store own = c10::make_intrusive<c10d::PrefixStore>(name, *store);
        *out = new Group{gpu < 0 ? open_gloo(own, rank, size, address) : open_nccl(own, rank, size, gpu, address), {}};
    });
}

void millrace_group_close(Group *group) { delete group; }

bool millrace_all_reduce(Group *group, const at::Tensor *tensor) {
    return caught([&] {
        Tensors tensors{*tensor};
        finish(group->backend->allreduce(tensors, in_order<c10d::AllreduceOptions>()));
    });
}

bool millrace_all_reduce_f32(Group *group, float *values, int64_t count) {
    return caught([&] {
        Tensors tensors{at::from_blob(values, {count}, at::kFloat)};
        finish(group->backend->allreduce(tensors, in_order<c10d::AllreduceOptions>()));
    });
}

bool millrace_all_gather(Group *group, const at::Tensor *all, const at::Tensor *own) {
    return caught([&] {
        at::Tensor to = *all, from = *own;
        finish(group->backend->_allgather_base(to, from, in_order<c10d::AllgatherOptions>()));
    });
}

bool millrace_reduce_scatter(Group *group, const at::Tensor *own, const at::Tensor *all) {
    return caught([&] {
        at::Tensor to = *own, from = *all;
        finish(group->backend->_reduce_scatter_base(to, from, in_order<c10d::ReduceScatterOptions>()));
    });
}

bool millrace_send(Group *group, const at::Tensor *tensor, int peer) {
    return caught([&] {
        Tensors tensors{*tensor};
        group->sends.emplace_back(group->backend->send(tensors, peer, 0), *tensor);
    });
}

// Waits for the oldest sends until at most `left` remain.
bool millrace_finish_sends(Group *group, size_t left) {
    return caught([&] {
        for (; group->sends.size() > left; group->sends.pop_front()) finish(group->sends.front().first);
    });
}

bool millrace_recv(Group *group, const at::Tensor *tensor, int peer) {
    return caught([&] {
        Tensors tensors{*tensor};
        finish(group->backend->recv(tensors, peer, 0));
    });
}
}
