// What the stand-ins for the driver and for cuBLAS share. Both sit in front of the null device, which refuses what CUDA would.

#pragma once

#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <functional>

#include "interpreter.h"

// Calls the null device's function of the caller's name.
#define NULL_DEVICE(...)                                          \
    [&](const char *name, auto... arguments) {                    \
        static void *next = dlsym(RTLD_NEXT, name);               \
        return ((int (*)(decltype(arguments)...))next)(arguments...); \
    }(__func__, __VA_ARGS__)

// Where the host finds the bytes of a device address.
template <class T> T *on_host(T *address) { return (T *)(size_t(address) & ~PTX_DEVICE_BIT); }

// Does `work` now, or adds it to the graph that this thread captures, unless the null device gave an `error`. Returns that error.
int submit(int error, std::function<void()> work);

// Ends the process, where a GPU would go on and this stand-in cannot.
[[noreturn]] inline void give_up(const char *why) {
    fprintf(stderr, "interpreter: %s\n", why);
    abort();
}
