// Preloaded into a node: its KV files are written at TEST_WRITE_BYTES_PER_S, if that is set. And every read of the file that the
// path TEST_UNREADABLE is a hard link to fails with EIO, as a bad sector does. A file that replaces that one is readable.
// While the path TEST_HELD is a hard link to a file, a read of the byte TEST_HELD_FROM_END before that file's end waits.
// With TEST_HELD_IN_POOL, only a read that goes straight into the pool does, and it creates the directory of that name.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static void delay(int fd, size_t count) {
    const char *rate = getenv("TEST_WRITE_BYTES_PER_S");
    if (!rate || count < 4096) return;
    char link[64], path[4096];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t length = readlink(link, path, sizeof path - 1);
    path[length < 0 ? 0 : length] = 0;
    if (strstr(path, "-v1/")) usleep(count * 1000000 / atol(rate));
}

// The size of the file, or 0 unless the path in `variable` is a hard link to it.
static off_t linked_bytes(const char *variable, int fd) {
    const char *link = getenv(variable);
    struct stat linked, own;
    int is_linked = link && fstat(fd, &own) == 0 && S_ISREG(own.st_mode) && stat(link, &linked) == 0 &&
                    linked.st_dev == own.st_dev && linked.st_ino == own.st_ino;
    return is_linked ? own.st_size : 0;
}

static int is_unreadable(int fd) { return linked_bytes("TEST_UNREADABLE", fd) > 0; }

static int is_held(int fd, size_t count, off64_t offset) {
    off_t bytes = linked_bytes("TEST_HELD", fd);
    if (bytes == 0) return 0;
    off_t held = bytes - atol(getenv("TEST_HELD_FROM_END"));
    return offset <= held && held < offset + (off_t)count;
}

ssize_t write(int fd, const void *bytes, size_t count) {
    delay(fd, count);
    return ((ssize_t(*)(int, const void *, size_t))dlsym(RTLD_NEXT, "write"))(fd, bytes, count);
}

ssize_t pwrite64(int fd, const void *bytes, size_t count, off64_t offset) {
    delay(fd, count);
    return ((ssize_t(*)(int, const void *, size_t, off64_t))dlsym(RTLD_NEXT, "pwrite64"))(fd, bytes, count, offset);
}

ssize_t read(int fd, void *bytes, size_t count) {
    if (is_unreadable(fd)) return errno = EIO, -1;
    return ((ssize_t(*)(int, void *, size_t))dlsym(RTLD_NEXT, "read"))(fd, bytes, count);
}

ssize_t pread64(int fd, void *bytes, size_t count, off64_t offset) {
    if (is_unreadable(fd)) return errno = EIO, -1;
    while (!getenv("TEST_HELD_IN_POOL") && is_held(fd, count, offset)) usleep(1000);
    return ((ssize_t(*)(int, void *, size_t, off64_t))dlsym(RTLD_NEXT, "pread64"))(fd, bytes, count, offset);
}

static size_t total(const struct iovec *vectors, int count) {
    size_t bytes = 0;
    for (int i = 0; i < count; i++) bytes += vectors[i].iov_len;
    return bytes;
}

ssize_t preadv(int fd, const struct iovec *vectors, int count, off_t offset) {
    if (is_unreadable(fd)) return errno = EIO, -1;
    while (is_held(fd, total(vectors, count), offset)) {
        if (getenv("TEST_HELD_IN_POOL")) mkdir(getenv("TEST_HELD_IN_POOL"), 0700);
        usleep(1000);
    }
    return ((ssize_t(*)(int, const struct iovec *, int, off_t))dlsym(RTLD_NEXT, "preadv"))(fd, vectors, count, offset);
}
