// From the machine code that a library registers to text for the interpreter.
//
// INTERPRETER_LIFTER is the command of the lifter. Cubins are kept in the folder INTERPRETER_CUBINS, and texts in INTERPRETER_LIFTED.

#pragma once

#include <string>

class Binary {
  public:
    // LibTorch registers thousands, so a fat binary is not read before one of its kernels runs.
    static Binary of_fat(const char *fat);
    static Binary of_cubin(const void *cubin);

    std::string lifted(const std::string &kernel);

  private:
    const char *fat = nullptr;
    // The hash that names its cubin's file.
    std::string name;
};
