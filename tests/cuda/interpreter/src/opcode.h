// An opcode while it is decoded. Each file of instructions offers what it has, and the first offer for the opcode's name is taken.

#pragma once

#include <algorithm>

#include "machine.h"

struct Opcode {
    Instruction &in;
    const std::vector<Word> &parts;

    Word name() const { return parts[0]; }

    bool has(Word part) const { return std::find(parts.begin() + 1, parts.end(), part) != parts.end(); }

    // The index of the first of these parts that it has, or -1.
    int which(std::initializer_list<Word> list) const {
        auto found = std::find_if(list.begin(), list.end(), [&](Word part) { return has(part); });
        return found == list.end() ? -1 : found - list.begin();
    }

    void offer(Word own, Run run) {
        if (name() == own && !in.run) in.run = run;
    }
};

inline void unsupported(Warp &warp, const Instruction &in, u32 lanes) { fault(warp, in, __builtin_ctz(lanes), "unsupported instruction"); }

void offer_accesses(Opcode &opcode);
void offer_collectives(Opcode &opcode);
void offer_arithmetic(Opcode &opcode);
