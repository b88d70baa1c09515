// A module of PTX text. A kernel is parsed when it is first asked for, because most of a module's kernels never run.

#pragma once

#include <map>
#include <memory>
#include <unordered_map>

#include "program.h"

struct Module {
    std::string text;
    // Where each definition goes on after its first directive.
    std::unordered_map<Word, const char *> functions;
    std::unordered_map<Word, std::pair<Space, const char *>> variables;
    std::map<std::string, std::unique_ptr<Kernel>> kernels;

    explicit Module(const char *text);
    Kernel &kernel(const char *name);
};
