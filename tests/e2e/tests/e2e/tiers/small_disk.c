// Preloaded into a node: its KV tier is on a file system of TEST_BYTES, and flock is not supported there.
// A write that would exceed it fails with TEST_ERRNO. Only a mount could do this for real, and that needs root.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <ftw.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <sys/uio.h>
#include <unistd.h>

static __thread long used;

static int add(const char *path, const struct stat *file, int kind) {
    if (kind == FTW_F) used += file->st_size;
    return 0;
}

// The end of the tier's root in the path of `fd`, or NULL.
static char *tier_of(int fd, char path[4096]) {
    char link[64];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, 4095);
    path[length < 0 ? 0 : length] = 0;
    char *end = strstr(path, "-v1/");
    return end ? end + 3 : NULL;
}

static int is_full(int fd, size_t count) {
    char path[4096], *end = count >= 4096 ? tier_of(fd, path) : NULL;
    if (!end) return 0;
    *end = 0;
    do used = 0; while (ftw(path, add, 8) != 0 && access(path, F_OK) == 0);
    return used + (long)count > atol(getenv("TEST_BYTES"));
}

ssize_t write(int fd, const void *bytes, size_t count) {
    if (is_full(fd, count)) return errno = atoi(getenv("TEST_ERRNO")), -1;
    return ((ssize_t(*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write"))(fd, bytes, count);
}

int flock(int fd, int operation) {
    char path[4096];
    if (tier_of(fd, path)) return errno = ENOSYS, -1;
    return ((int (*)(int, int))dlsym(RTLD_NEXT, "flock"))(fd, operation);
}
