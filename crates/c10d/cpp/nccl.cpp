// The only code that needs CUDA's and NCCL's headers. `deploy/fetch.py` compiles it into libmillrace_nccl.so, which links nothing:
// it is opened after libtorch_cuda.so, which has its symbols.

#include <torch/csrc/distributed/c10d/ProcessGroupNCCL.hpp>

extern "C" void millrace_open_nccl(const c10::intrusive_ptr<c10d::Store> &store, int rank, int size,
                                   std::chrono::milliseconds timeout, c10::intrusive_ptr<c10d::Backend> &out) {
    auto options = c10d::ProcessGroupNCCL::Options::create();
    options->timeout = timeout;
    out = c10::make_intrusive<c10d::ProcessGroupNCCL>(store, rank, size, options);
}
