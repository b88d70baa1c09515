// From PTX text to a kernel's instructions. Calls are inlined, and their parameters are local memory.

#include "parser.h"

#include "tokens.h"

namespace {

// Bytes between two shared variables, so that an access beyond one is a fault.
constexpr u32 SHARED_GAP = 128;

struct Symbol {
    Space space;
    u64 address;
};

struct Scope {
    std::unordered_map<Word, int> registers;
    std::unordered_map<Word, Symbol> symbols;
};

// A function while it is parsed.
struct Function {
    Tokens tokens;
    bool is_kernel;
    std::vector<Scope> scopes = std::vector<Scope>(1);
    // The end has the empty label.
    std::unordered_map<Word, int> labels;
    // Each branch and its label.
    std::vector<std::pair<int, Word>> jumps;
};

std::vector<Word> split_at_dots(Word opcode) {
    std::vector<Word> parts;
    for (size_t start = 0; start < opcode.size();) {
        size_t end = std::min(opcode.find('.', start), opcode.size());
        parts.push_back(opcode.substr(start, end - start));
        start = end + 1;
    }
    return parts;
}

class Parser {
  public:
    Parser(Module &module, Kernel &kernel) : module(module), kernel(kernel) {}

    // `passed` has the arguments of a call, and is null for a kernel.
    void parse(const char *text, const std::vector<Symbol> *passed) {
        Function function{{text}, !passed};
        parse_signature(function, passed);
        while (!function.scopes.empty()) parse_statement(function);

        function.labels[""] = kernel.code.size();
        for (auto [at, label] : function.jumps) kernel.code[at].target = function.labels.at(label);
        if (function.is_kernel) kernel.code.emplace_back().flow = EXIT;
    }

  private:
    Module &module;
    Kernel &kernel;
    std::unordered_map<u64, int> constants{{0, ZERO}};
    // The module's variables that the kernel uses.
    std::unordered_map<Word, Symbol> outer;
    std::unordered_map<Word, int> specials;

    void parse_signature(Function &function, const std::vector<Symbol> *passed) {
        Tokens &tokens = function.tokens;
        u32 count = 0, end = 0;
        for (Word word = tokens.next(); word != "{"; word = tokens.next()) {
            if (word == ".maxntid") kernel.threads_max = tokens.number(tokens.next());
            if (word == ".lifted_shared") kernel.lifted_shared_bytes = tokens.number(tokens.next());
            if (word != ".param") continue;

            Variable parameter(tokens);
            Symbol &symbol = function.scopes[0].symbols[parameter.name];
            if (passed) {
                symbol = (*passed)[count++];
            } else {
                u32 start = parameter.place(end);
                kernel.parameters.push_back({start, parameter.bytes});
                symbol = {PARAM, u64(kernel.arguments + start)};
            }
        }
    }

    void parse_statement(Function &function) {
        Tokens &tokens = function.tokens;
        Word word = tokens.next();
        if (word == "{") {
            function.scopes.emplace_back();
        } else if (word == "}") {
            function.scopes.pop_back();
        } else if (word == ".loc") {
            tokens.at = strchr(tokens.at, '\n');
        } else if (word == ".shared" || word == ".local" || word == ".param") {
            Variable variable(tokens);
            function.scopes.back().symbols[variable.name] = allocate(word == ".shared" ? SHARED : LOCAL, tokens, variable);
            tokens.next();
        } else if (word[0] == '.') {
            // Registers whose names begin with % are made when they are used.
            for (Word name = tokens.next(); name != ";"; name = tokens.next()) {
                if (word == ".reg" && (isalpha(name[0]) || name[0] == '_')) function.scopes.back().registers[name] = kernel.registers++;
            }
        } else if (tokens.take(":")) {
            function.labels[word] = kernel.code.size();
        } else {
            parse_instruction(function, word);
        }
    }

    void parse_instruction(Function &function, Word word) {
        Tokens &tokens = function.tokens;
        Instruction in;
        in.text = {word.data(), size_t(strchr(word.data(), ';') - word.data())};
        std::fill_n(in.from, OPERANDS_MAX, ZERO);
        if (word == "@") {
            in.is_negated = tokens.take("!");
            in.guard = operand(function, tokens.next());
            word = tokens.next();
        }

        std::vector<Word> parts = split_at_dots(word);
        if (parts[0] == "call") return parse_call(function, in);
        if (parts[0] == "bra" || (parts[0] == "ret" && !function.is_kernel)) {
            function.jumps.emplace_back(kernel.code.size(), parts[0] == "bra" ? tokens.next() : "");
            tokens.next();
            in.flow = BRANCH;
        } else {
            parse_operands(function, in, parts[0]);
            decode(in, parts);
        }
        kernel.code.push_back(in);
    }

    // The results come first: one register, two with a bar between them, or a list in braces.
    void parse_operands(Function &function, Instruction &in, Word name) {
        Tokens &tokens = function.tokens;
        bool is_result = tokens.peek() != "[" && name != "bar" && name != "cp";
        bool is_in_list = false;
        int addresses = 0;
        for (Word word = tokens.next(); word != ";"; word = tokens.next()) {
            if (word == "{" || word == "}") {
                is_in_list = word == "{";
            } else if (word == ",") {
                is_result &= is_in_list;
            } else if (word == "[") {
                if (const Symbol *variable = symbol(function, tokens.peek())) in.space = variable->space;
                in.from[in.from_count++] = operand(function, tokens.next());
                if (tokens.take("+")) in.offsets[addresses] = tokens.number(tokens.next());
                addresses++;
                tokens.next();
            } else if (word != "|") {
                if (is_result ? in.to_count == RESULTS_MAX : in.from_count == OPERANDS_MAX) {
                    throw Fault("too many operands: " + std::string(in.text));
                }
                int &place = is_result ? in.to[in.to_count++] : in.from[in.from_count++];
                place = operand(function, word);
            }
        }
    }

    // A call that cannot be inlined, such as that of a failed assertion, faults when it is reached.
    void parse_call(Function &function, Instruction in) {
        std::vector<Symbol> passed;
        Word name;
        for (Word word = function.tokens.next(); word != ";"; word = function.tokens.next()) {
            if (const Symbol *argument = symbol(function, word)) {
                passed.push_back(*argument);
            } else if (Tokens::is_letter(word[0])) {
                name = word;
            }
        }
        if (in.guard < 0 && module.functions.count(name)) return parse(module.functions[name], &passed);
        decode(in, {"call"});
        kernel.code.push_back(in);
    }

    int operand(Function &function, Word word) {
        if (isdigit(word[0]) || word == "-") return constant(function.tokens.number(word));
        if (word == "WARP_SZ") return constant(32);
        for (auto scope = function.scopes.rbegin(); scope != function.scopes.rend(); ++scope) {
            if (auto found = scope->registers.find(word); found != scope->registers.end()) return found->second;
        }

        bool is_special = word[0] == '%' && (word.find('.') != word.npos || word == "%laneid");
        if (is_special) {
            if (specials.emplace(word, kernel.registers).second) kernel.specials.emplace_back(kernel.registers++, word);
            return specials[word];
        }
        if (word[0] == '%' || word == "_") return function.scopes[0].registers[word] = kernel.registers++;
        if (const Symbol *variable = symbol(function, word)) return constant(variable->address);
        throw Fault("unsupported operand " + std::string(word));
    }

    int constant(u64 value) {
        auto [found, is_new] = constants.emplace(value, ~int(kernel.constants.size() / 32));
        if (is_new) kernel.constants.insert(kernel.constants.end(), 32, value);
        return found->second;
    }

    const Symbol *symbol(Function &function, Word name) {
        for (auto scope = function.scopes.rbegin(); scope != function.scopes.rend(); ++scope) {
            if (auto found = scope->symbols.find(name); found != scope->symbols.end()) return &found->second;
        }
        auto found = module.variables.find(name);
        if (found == module.variables.end()) return nullptr;
        if (!outer.count(name)) {
            auto [space, text] = found->second;
            Tokens tokens{text};
            Variable variable(tokens);
            outer[name] = allocate(space, tokens, variable);
        }
        return &outer[name];
    }

    // `tokens` are those after the declaration, where a global variable has its initial values.
    Symbol allocate(Space space, Tokens &tokens, const Variable &variable) {
        if (space == LOCAL) return {LOCAL, variable.place(kernel.local_bytes)};
        if (space == SHARED && variable.bytes == 0) return {SHARED, DYNAMIC_SHARED};
        if (space == SHARED) {
            kernel.shared_end += SHARED_GAP;
            u32 start = variable.place(kernel.shared_end);
            kernel.shared.push_back({start, variable.bytes});
            return {SHARED, start};
        }

        u8 *memory = (u8 *)calloc(variable.bytes + 1, 1);
        u8 *next = memory;
        for (Word word = tokens.next(); word != ";"; word = tokens.next()) {
            if (!isdigit(word[0]) && word != "-") continue;
            u64 value = tokens.number(word);
            memcpy(next, &value, variable.element_bytes);
            next += variable.element_bytes;
        }
        ptx_add_region(memory, variable.bytes, PTX_UNTRACKED);
        return {GLOBAL, u64(memory)};
    }
};

// The brace that closes the one at `open`.
const char *closing_brace(const char *open) {
    const char *at = open;
    for (int depth = 1; depth > 0; depth += *at == '{' ? 1 : -1) at = strpbrk(at + 1, "{}");
    return at;
}

}  // namespace

Module::Module(const char *own) : text(own) {
    Tokens tokens{text.c_str()};
    for (Word word = tokens.next(); !word.empty(); word = tokens.next()) {
        const char *start = tokens.at;
        if (word == ".global" || word == ".const" || word == ".shared") {
            variables[Variable(tokens).name] = {word == ".shared" ? SHARED : GLOBAL, start};
        } else if (word == ".entry" || word == ".func") {
            // A function's result comes before its name.
            if (tokens.take("(")) tokens.at = strchr(tokens.at, ')') + 1;
            Word name = tokens.next();
            tokens.at = strpbrk(tokens.at, "{;");
            if (*tokens.at == ';') continue;
            functions[name] = start;
            tokens.at = closing_brace(tokens.at);
        }
    }
}

Kernel &Module::kernel(const char *name) {
    if (!functions.count(name)) throw Fault(std::string("no kernel ") + name + "\n");
    if (!kernels.count(name)) {
        auto parsed = std::make_unique<Kernel>();
        parsed->name = name;
        Parser(*this, *parsed).parse(functions[name], nullptr);
        parsed->local_bytes = (parsed->local_bytes + 15) / 16 * 16;
        kernels[name] = std::move(parsed);
    }
    return *kernels[name];
}

void *ptx_module(const char *text) { return new Module(text); }

size_t ptx_parameter_bytes(void *module, const char *kernel, size_t index) {
    const std::vector<Span> &all = static_cast<Module *>(module)->kernel(kernel).parameters;
    return index < all.size() ? all[index].bytes : 0;
}
