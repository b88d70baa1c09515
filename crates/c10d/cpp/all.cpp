// The shims as one translation unit, so that LibTorch's headers are parsed once. Their private names must differ.

#include "graph.cpp"
#include "memory.cpp"
#include "operator.cpp"
#include "shim.cpp"
