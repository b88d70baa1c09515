// The only code that needs CUDA's and NCCL's headers. `deploy/fetch.py` compiles it into libmillrace_nccl.so, which links nothing:
// it is opened after libtorch_cuda.so, which has its symbols.

#include <torch/csrc/distributed/c10d/nccl2/ProcessGroupNCCL.hpp>

extern "C" void millrace_open_nccl(const c10::intrusive_ptr<c10d::Store> &store, int rank, int size, int gpu,
                                   std::chrono::milliseconds timeout, c10::intrusive_ptr<c10d::Backend> &out) {
    auto options = c10d::NCCLOptions::create();
    options->timeout = timeout;
    // The members connect in their first collective, which is the phase of the start that the watchdog blames on NCCL.
    options->lazy_init = true;
    out = c10::make_intrusive<c10d::nccl2::ProcessGroupNCCL>(store, rank, size, options);
    out->setBoundDeviceId(at::Device(at::kCUDA, gpu));
}
