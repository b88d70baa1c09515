// The words of PTX text, and its declarations of variables.

#pragma once

#include <algorithm>

#include "program.h"

struct Tokens {
    const char *at;

    static bool is_letter(char c) { return isalnum((u8)c) || c == '_' || c == '%' || c == '$' || c == '.'; }

    // Empty at the end of the text.
    Word next() {
        skip_blanks();
        const char *start = at;
        if (*at == '"') {
            at = strchr(at + 1, '"') + 1;
        } else if (is_letter(*at)) {
            while (is_letter(*at) || is_scope()) at += is_scope() ? 2 : 1;
        } else if (*at) {
            at++;
        }
        return {start, size_t(at - start)};
    }

    Word peek() const { return Tokens{at}.next(); }

    // Takes the next word only if it is this one.
    bool take(Word word) {
        if (peek() != word) return false;
        next();
        return true;
    }

    // The number that begins with `word`, which was taken. A float is written as its bits.
    u64 number(Word word) {
        if (word == "-") return -number(next());
        bool is_float = word.size() > 2 && word[0] == '0' && strchr("fFdD", word[1]);
        return is_float ? strtoull(word.data() + 2, nullptr, 16) : strtoull(word.data(), nullptr, 0);
    }

  private:
    // As in `shared::cta`.
    bool is_scope() const { return at[0] == ':' && at[1] == ':'; }

    void skip_blanks() {
        for (;;) {
            while (isspace((u8)*at)) at++;
            if (at[0] != '/' || at[1] != '/') return;
            at = strchrnul(at, '\n');
        }
    }
};

// What follows a state space: alignment, type, name and length.
struct Variable {
    Word name;
    u32 align = 0, element_bytes = 0, bytes;

    explicit Variable(Tokens &tokens) {
        for (name = tokens.next(); name[0] == '.'; name = tokens.next()) {
            if (name == ".align") {
                align = tokens.number(tokens.next());
            } else if (Type type = type_of(name.substr(1)); type.kind) {
                element_bytes = type.bits / 8;
            }
        }
        align = std::max(align, element_bytes);

        bytes = element_bytes;
        if (tokens.take("[")) {
            bytes *= tokens.peek() == "]" ? 0 : tokens.number(tokens.next());
            tokens.next();
        }
    }

    // Its address after other variables that reach to `end`, which it advances.
    u32 place(u32 &end) const {
        u32 start = (end + align - 1) / align * align;
        end = start + bytes;
        return start;
    }
};
