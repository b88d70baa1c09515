// The page-locked memory of a stand-in for the driver. It refuses what driver 580 refuses: 512 GiB in one registration, and a copy
// that leaves the registration in which it begins. REGISTRATION_BYTES_MAX lowers the limit of one registration, and
// REGISTERED_BYTES_MAX limits their sum.

#include <cstddef>
#include <cstdlib>
#include <iterator>
#include <map>
#include <mutex>

class Registered {
    std::mutex lock;
    // The end of each, by its start.
    std::map<const char *, const char *> ranges;

    static size_t limit(const char *variable, size_t unset) {
        const char *value = getenv(variable);
        return value ? strtoull(value, nullptr, 10) : unset;
    }

public:
    // Never destroyed, because memory may be unregistered at exit.
    static Registered &all() {
        static auto *one = new Registered;
        return *one;
    }
    bool add(const void *memory, size_t bytes) {
        std::lock_guard guard(lock);
        size_t sum = bytes;
        for (auto [start, end] : ranges) sum += end - start;
        if (bytes > limit("REGISTRATION_BYTES_MAX", (512ull << 30) - 1) || sum > limit("REGISTERED_BYTES_MAX", sum)) return false;
        return ranges.emplace((const char *)memory, (const char *)memory + bytes).second;
    }
    bool remove(const void *memory) {
        std::lock_guard guard(lock);
        return ranges.erase((const char *)memory);
    }
    bool may_copy(const void *memory, size_t bytes) {
        std::lock_guard guard(lock);
        const char *start = (const char *)memory;
        auto next = ranges.upper_bound(start);
        if (next == ranges.begin()) return true;
        const char *end = std::prev(next)->second;
        return start >= end || start + bytes <= end;
    }
};
