// Opens libraries that register operators with LibTorch's dispatcher, and calls those by name.
// A function returns null on success, and else the cause, which stays until this thread's next call.

#include <ATen/core/dispatch/Dispatcher.h>
#include <dlfcn.h>

namespace {

// `Word` in src/operator.rs.
struct Word {
    enum : int64_t { NONE, TENSOR, E8M0, INT, FLOAT, BOOL } tag;
    int64_t bits;

    c10::IValue value() const {
        switch (tag) {
        case TENSOR: return *reinterpret_cast<const at::Tensor *>(bits);
        case E8M0: return reinterpret_cast<const at::Tensor *>(bits)->view(at::kFloat8_e8m0fnu);
        case INT: return bits;
        case FLOAT: return c10::bit_cast<double>(bits);
        case BOOL: return bits != 0;
        default: return {};
        }
    }
};

thread_local std::string text;

template <class Body> const char *error_of(Body body) {
    try {
        return body(), nullptr;
    } catch (const c10::Error &error) {
        text = error.what_without_backtrace();
    } catch (const std::exception &error) {
        text = error.what();
    } catch (...) {
        text = "unknown exception";
    }
    return text.c_str();
}

// As a schema has them, without aliases and defaults.
std::string listed(const std::vector<c10::Argument> &arguments) {
    std::string all;
    for (const auto &argument : arguments) {
        all += (all.empty() ? "" : ", ") + argument.type()->str() + (argument.name().empty() ? "" : " ") + argument.name();
    }
    return "(" + all + ")";
}

}  // namespace

extern "C" {

// Binds lazily, because an extension of Python refers to functions of the interpreter that only an import would call.
const char *millrace_operators_open(const char *path) { return dlopen(path, RTLD_LAZY | RTLD_LOCAL) ? nullptr : dlerror(); }

// The handle is never freed.
const char *millrace_operator_find(const char *name, const c10::OperatorHandle **handle, const char **signature) {
    return error_of([&] {
        auto found = c10::Dispatcher::singleton().findSchema({name, ""});
        if (!found) throw std::runtime_error(std::string("there is no operator ") + name);
        text = listed(found->schema().arguments()) + " -> " + listed(found->schema().returns());
        *handle = new c10::OperatorHandle(*found), *signature = text.c_str();
    });
}

// Assigns the first tensors that the operator returns, by themselves or in a list, to `results`.
const char *millrace_operator_call(const c10::OperatorHandle *handle, const Word *words, size_t count, at::Tensor **results, size_t wanted) {
    return error_of([&] {
        std::vector<c10::IValue> stack;
        for (size_t at = 0; at < count; at++) stack.push_back(words[at].value());
        handle->callBoxed(&stack);
        bool is_list = stack.size() == 1 && stack[0].isList();
        for (size_t at = 0; at < wanted; at++) *results[at] = (is_list ? stack[0].toListRef().at(at) : stack.at(at)).toTensor();
    });
}
}
