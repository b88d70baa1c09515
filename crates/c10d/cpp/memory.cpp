// LibTorch's caching allocator for CUDA, through its device-independent interface. A function returns false on failure.

#include <c10/core/CachingDeviceAllocator.h>

extern "C" {

bool millrace_release_cached(int device) try {
    auto *allocator = c10::getDeviceAllocator(c10::kCUDA);
    if (!allocator->initialized()) return true;
    allocator->emptyCache();
    allocator->resetPeakStats(device);
    return true;
} catch (...) {
    return false;
}

bool millrace_reserved_peak(int device, int64_t *bytes) try {
    auto stats = c10::getDeviceAllocator(c10::kCUDA)->getDeviceStats(device);
    *bytes = stats.reserved_bytes[static_cast<size_t>(c10::CachingAllocator::StatType::AGGREGATE)].peak;
    return true;
} catch (...) {
    return false;
}
}
