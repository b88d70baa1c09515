// A private DNS zone for LD_PRELOAD, which needs no privileges: the file $TEST_ZONE/NAME holds the IP address of NAME.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **result) {
    char path[4096], ip[64];
    snprintf(path, sizeof path, "%s/%s", getenv("TEST_ZONE"), name);
    FILE *record = fopen(path, "r");
    if (!record) return EAI_NONAME;
    int fields = fscanf(record, "%63s", ip);
    fclose(record);
    __typeof__(getaddrinfo) *next = dlsym(RTLD_NEXT, "getaddrinfo");
    return fields == 1 ? next(ip, service, hints, result) : EAI_AGAIN;
}
