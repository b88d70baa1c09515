// A slow disk for LD_PRELOAD. The file that SLOW_SYNC names holds a delay in milliseconds, and the percentage of syncs that get it.
#define _GNU_SOURCE
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static atomic_int owed_percent;

static int sync_slowly(long call, int fd) {
    FILE *file = fopen(getenv("SLOW_SYNC"), "r");
    int delay_ms = 0, percent = 0;
    if (file) {
        if (fscanf(file, "%d %d", &delay_ms, &percent) != 2) percent = 0;
        fclose(file);
    }

    if ((owed_percent += percent) >= 100) {
        owed_percent -= 100;
        usleep(delay_ms * 1000);
    }
    return syscall(call, fd);
}

int fsync(int fd) { return sync_slowly(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_slowly(SYS_fdatasync, fd); }
