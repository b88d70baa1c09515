//! Converts llama.cpp's GBNF (`root ::= ...`), which vLLM also takes, to Lark.
//!
//! Rules that reach no recursion become terminals. llguidance compiles those to one regular expression, which is exact and fast; its
//! parser would otherwise see one lexeme for each character.

use super::constraint::escaped;
use std::collections::{HashMap, HashSet};

enum Token<'a> {
    Name(&'a str),
    Defines,
    /// Already in Lark.
    Other(String),
}

pub(super) fn is_gbnf(source: &str) -> bool {
    let first = source.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| line.trim_start_matches(is_name_char).trim_start().starts_with("::="))
}

pub(super) fn to_lark(source: &str) -> Result<String, String> {
    let tokens = tokens(source)?;
    let starts: Vec<usize> = (1..tokens.len()).filter(|&at| matches!(tokens[at], Token::Defines)).map(|at| at - 1).collect();
    let mut rules = Vec::new();
    for (&start, end) in starts.iter().zip(starts.iter().copied().skip(1).chain([tokens.len()])) {
        let [Token::Name(name), _, body @ ..] = &tokens[start..end] else { return Err("`::=` has no rule name before it".into()) };
        rules.push((*name, body));
    }
    let numbers: HashMap<&str, usize> = rules.iter().enumerate().map(|(number, (name, _))| (*name, number)).collect();
    let terminals = terminals(&rules);
    let symbol = |name: &str| match numbers.get(name) {
        Some(number) => Ok(format!("{}{number}", if terminals.contains(name) { "T" } else { "r" })),
        None => Err(format!("the grammar has no rule `{name:.64}`")),
    };
    let mut lark = format!("start: {}\n", symbol("root")?);
    for (name, body) in rules {
        let words = body.iter().map(|token| match token {
            Token::Name(name) => symbol(name),
            Token::Defines => Ok(String::new()),
            Token::Other(text) => Ok(text.clone()),
        });
        lark += &format!("{}: {}\n", symbol(name)?, words.collect::<Result<Vec<_>, _>>()?.join(" "));
    }
    Ok(lark)
}

/// The rules that use only other such rules, in topological order.
fn terminals<'a>(rules: &[(&'a str, &[Token<'a>])]) -> HashSet<&'a str> {
    let (mut users, mut waiting) = (HashMap::<&str, Vec<usize>>::new(), vec![0; rules.len()]);
    for (number, (_, body)) in rules.iter().enumerate() {
        for token in *body {
            if let Token::Name(name) = token {
                users.entry(name).or_default().push(number);
                waiting[number] += 1;
            }
        }
    }
    let mut ready: Vec<usize> = (0..rules.len()).filter(|&number| waiting[number] == 0).collect();
    let mut terminals = HashSet::new();
    while let Some(number) = ready.pop() {
        terminals.insert(rules[number].0);
        for user in users.remove(rules[number].0).unwrap_or_default() {
            waiting[user] -= 1;
            ready.extend((waiting[user] == 0).then_some(user));
        }
    }
    terminals
}

fn is_name_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '-' || c == '_'
}

fn tokens(source: &str) -> Result<Vec<Token<'_>>, String> {
    let (mut tokens, mut rest) = (Vec::new(), source.trim_start());
    while let Some(first) = rest.chars().next() {
        let (token, length) = match first {
            '#' => (None, rest.find('\n').unwrap_or(rest.len())),
            ':' if rest.starts_with("::=") => (Some(Token::Defines), 3),
            '"' | '[' => characters(rest).map(|(text, length)| (Some(Token::Other(text)), length))?,
            '{' => {
                let length = rest.find('}').ok_or("the grammar has a `{` without `}`")? + 1;
                (Some(Token::Other(rest[..length].split_whitespace().collect())), length)
            }
            '.' => (Some(Token::Other("/(?s:.)/".into())), 1),
            '(' | ')' | '|' | '*' | '+' | '?' => (Some(Token::Other(first.into())), 1),
            _ if is_name_char(first) => {
                let length = rest.find(|c| !is_name_char(c)).unwrap_or(rest.len());
                (Some(Token::Name(&rest[..length])), length)
            }
            _ => return Err(format!("the grammar has an unexpected {first:?}")),
        };
        tokens.extend(token);
        rest = rest[length..].trim_start();
    }
    Ok(tokens)
}

/// The string or character class that `text` begins with, as a regular expression, and its length.
fn characters(text: &str) -> Result<(String, usize), String> {
    let class = text.starts_with('[');
    let (mut out, mut chars) = (String::new(), text[1..].chars());
    loop {
        let c = match chars.next().ok_or("the grammar has a string or a character class without an end")? {
            ']' if class => return Ok((format!("/[{out}]/"), text.len() - chars.as_str().len())),
            '"' if !class => {
                let lark = if out.is_empty() { "\"\"".into() } else { format!("/{out}/") };
                return Ok((lark, text.len() - chars.as_str().len()));
            }
            c @ ('^' | '-') if class && (c == '-' || out.is_empty()) => {
                out.push(c);
                continue;
            }
            '\\' => unescape(&mut chars).ok_or("the grammar has a malformed escape")?,
            c => c,
        };
        out += &escaped(&c.to_string());
    }
}

fn unescape(chars: &mut std::str::Chars<'_>) -> Option<char> {
    let digits = match chars.next()? {
        'n' => return Some('\n'),
        'r' => return Some('\r'),
        't' => return Some('\t'),
        'x' => 2,
        'u' => 4,
        'U' => 8,
        other => return Some(other),
    };
    char::from_u32(u32::from_str_radix(&chars.take(digits).collect::<String>(), 16).ok()?)
}
