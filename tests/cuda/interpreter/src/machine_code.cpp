#include "machine_code.h"

#include <elf.h>
#include <unistd.h>

#include <cstdint>
#include <fstream>
#include <sstream>
#include <string_view>

#include "driver.h"

namespace {

// A fat binary is this header, and then entries. NVIDIA does not document either.
struct FatHeader {
    uint32_t magic;
    uint16_t version, header_bytes;
    uint64_t entries_bytes;
};

struct [[gnu::packed]] FatEntry {
    uint16_t kind, version;
    uint32_t header_bytes;
    uint64_t payload_bytes;
    // 0 unless zstd has compressed the payload.
    uint32_t compressed_bytes;
    uint8_t unknown[8];
    // Such as 86.
    uint32_t architecture;
    uint8_t more_unknown[24];
    uint64_t uncompressed_bytes;
};

constexpr uint16_t CUBIN = 2;

std::string hash_of(std::string_view bytes) { return std::to_string(std::hash<std::string_view>()(bytes)); }

std::string path_in(const char *variable, const std::string &name) { return getenv(variable) + ("/" + name); }

// Returns the name of the cubin's file. Other nodes may store it at the same time.
std::string store(std::string_view cubin) {
    std::string name = hash_of(cubin);
    std::string path = path_in("INTERPRETER_CUBINS", name);
    if (access(path.c_str(), R_OK) != 0) {
        std::string partial = path + "." + std::to_string(getpid());
        std::ofstream(partial) << cubin;
        rename(partial.c_str(), path.c_str());
    }
    return name;
}

// The newest code for sm_80 to sm_89, which is what an L4 would run.
std::string cubin_of(const char *fat) {
    const char *at = fat + sizeof(FatHeader);
    const char *end = at + ((const FatHeader *)fat)->entries_bytes;
    const FatEntry *best = nullptr;
    while (at < end) {
        auto *entry = (const FatEntry *)at;
        if (entry->kind == CUBIN && entry->architecture / 10 == 8 && (!best || entry->architecture > best->architecture)) best = entry;
        at += entry->header_bytes + entry->payload_bytes;
    }
    if (!best) give_up("a kernel has no code for this device");

    const char *payload = (const char *)best + best->header_bytes;
    if (best->compressed_bytes == 0) return {payload, best->payload_bytes};
    static void *zstd = dlopen("libzstd.so.1", RTLD_NOW);
    if (!zstd) give_up("libzstd.so.1 is missing");
    auto decompress = (size_t (*)(void *, size_t, const void *, size_t))dlsym(zstd, "ZSTD_decompress");
    std::string cubin(best->uncompressed_bytes, 0);
    if (decompress(cubin.data(), cubin.size(), payload, best->compressed_bytes) != cubin.size()) give_up("a cubin is not in zstd's format");
    return cubin;
}

}  // namespace

Binary Binary::of_fat(const char *fat) {
    Binary binary;
    binary.fat = fat;
    return binary;
}

// A cubin is an ELF file, which ends with one of its two tables.
Binary Binary::of_cubin(const void *cubin) {
    auto *elf = (const Elf64_Ehdr *)cubin;
    size_t bytes = std::max(elf->e_shoff + elf->e_shnum * elf->e_shentsize, elf->e_phoff + elf->e_phnum * elf->e_phentsize);
    Binary binary;
    binary.name = store({(const char *)cubin, bytes});
    return binary;
}

std::string Binary::lifted(const std::string &kernel) {
    if (name.empty()) name = store(cubin_of(fat));
    std::string file = name + "-" + hash_of(kernel);
    std::string path = path_in("INTERPRETER_LIFTED", file);
    if (access(path.c_str(), R_OK) != 0) {
        std::string arguments = " \"$INTERPRETER_CUBINS\"/" + name + " '" + kernel + "' \"$INTERPRETER_LIFTED\"/" + file;
        if (system((getenv("INTERPRETER_LIFTER") + arguments).c_str()) != 0) give_up("the lifter has failed");
    }

    std::stringstream text;
    text << std::ifstream(path).rdbuf();
    return text.str();
}
