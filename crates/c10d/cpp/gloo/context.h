// PyTorch's wheel has Gloo's code but not its headers. ProcessGroupGloo.hpp holds Gloo's types only through pointers, so these
// declarations give its class the right layout. The shim calls none of them. The other headers here only have to exist.
#pragma once

#include <chrono>
#include <string>
#include <vector>

namespace gloo {
class Context {
public:
    void setTimeout(std::chrono::milliseconds);
};

namespace transport {
class Device;
class UnboundBuffer;
}  // namespace transport

namespace rendezvous {
class Store {
public:
    virtual ~Store();
    virtual void set(const std::string &, const std::vector<char> &) = 0;
    virtual std::vector<char> get(const std::string &) = 0;
    virtual void wait(const std::vector<std::string> &) = 0;
    virtual void wait(const std::vector<std::string> &, const std::chrono::milliseconds &) = 0;
};
}  // namespace rendezvous
}  // namespace gloo
