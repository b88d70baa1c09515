//! Any argument text, written as its template writes it, comes back whole, or the answer is reported as cut off.

use super::formats::{FORMATS, Format, Outcome, read, read_chunks, save, shell};
use millrace_api::chat::ToolChoice;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::ops::Range;

const WORDS: [&str; 24] = [
    "a",
    "two words",
    "7",
    "null",
    " ",
    "\n",
    "\n\n",
    "\r\n",
    "\t",
    "\"",
    "'",
    "\\",
    "\\n",
    "`",
    "\n```\n",
    "\n~~~\n",
    "<",
    ">",
    "}",
    ",",
    "é磨😀",
    "\u{2028}\0",
    "<more/>",
    "</think>",
];

/// Words, single tags, whole calls with such text in them, and calls that are cut anywhere or at a value.
fn text(format: &Format, random: &mut StdRng, depth: usize) -> String {
    let mut all = String::new();
    for _ in 0..random.random_range(0..7) {
        let call = format.write(&[if random.random() { shell("@") } else { save("@", random.random()) }]);
        let at =
            if random.random() { call.find('@').unwrap() } else { call.floor_char_boundary(random.random_range(0..call.len())) };
        match random.random_range(0..20) {
            0..6 => all += format.tags().choose(random).unwrap(),
            6 => all += &call,
            7 if depth < 2 => all += &format.write(&[save(&text(format, random, depth + 1), random.random())]),
            8 => all += &call[..at],
            9 => all += &call[at..],
            _ => all += WORDS.choose(random).unwrap(),
        }
        if random.random_bool(0.3) {
            all.push('\n');
        }
    }
    all
}

fn chunks<'a>(mut text: &'a str, random: &mut StdRng) -> Vec<&'a str> {
    let mut chunks = Vec::new();
    while !text.is_empty() {
        let (chunk, rest) = text.split_at(text.ceil_char_boundary(random.random_range(1..12)));
        chunks.push(chunk);
        text = rest;
    }
    chunks
}

/// Words and whole calls, which hold such text themselves.
fn balanced_text(format: &Format, random: &mut StdRng, depth: usize) -> String {
    let part = |random: &mut StdRng| match random.random_range(0..8) {
        0 if depth < 3 => format.write(&[shell(&balanced_text(format, random, depth + 1))]),
        1 if depth < 3 => format.write(&[shell("ls"), save(&balanced_text(format, random, depth + 1), random.random())]),
        _ => (*WORDS.choose(random).unwrap()).to_owned(),
    };
    (0..random.random_range(0..6)).map(|_| part(random)).collect()
}

/// The exception of docs/tools.md: `text` has been cut where it spells the end of its argument, and goes on to open another. After a
/// single line, the end may lack the closing delimiter, which models leave out.
fn spells_another_argument(format: &Format, text: &str, outcome: &Outcome) -> bool {
    let [open, close] = format.delimiters();
    let Some(kept) = outcome.calls.first().and_then(|(_, arguments)| arguments["text"].as_str()) else { return false };
    let Some(rest) = text.strip_prefix(kept).map(str::trim_start) else { return false };
    let is_line = !kept.trim_start().contains(['\n', '<']);
    (rest.starts_with(close) || is_line && rest.starts_with('<')) && rest.contains(open)
}

fn check_texts(seeds: Range<u64>) {
    for format in &FORMATS {
        let parser = format.parser();
        let mut cut_off = 0;
        let mut split = 0;
        for seed in seeds.clone() {
            let mut random = StdRng::seed_from_u64(seed);
            let text = text(format, &mut random, 0);
            let calls = [save(&text, random.random())];
            let written = format.write(&calls);
            let outcome = read_chunks(&parser, [&*written]);
            assert_eq!(read_chunks(&parser, chunks(&written, &mut random)), outcome, "seed {seed}: {written:?}");
            if outcome.is_cut_off && outcome.calls.is_empty() {
                cut_off += 1;
            } else if outcome != Outcome::of("", &calls) {
                let is_excepted = format.is_unescaped() && spells_another_argument(format, &text, &outcome);
                assert!(is_excepted, "{}, seed {seed}: {text:?} gives {outcome:?}", format.name);
                split += 1;
            }
        }
        let count = if format.is_unescaped() { seeds.clone().count() } else { 0 };
        assert!(cut_off <= count / 5 && split <= count / 50, "{}: {cut_off} cut off, {split} split", format.name);
    }
}

#[test]
fn any_text_comes_back_whole_or_nothing_can_be_run() {
    check_texts(0..200);
}

#[test]
fn text_with_whole_calls_is_never_cut_off() {
    for format in &FORMATS {
        let parser = format.parser();
        for seed in 0..40 {
            let mut random = StdRng::seed_from_u64(seed);
            let calls = [true, false].map(|is_last| save(&balanced_text(format, &mut random, 0), is_last));
            let written = format.write(&calls);
            assert_eq!(read_chunks(&parser, chunks(&written, &mut random)), Outcome::of("", &calls), "seed {seed}");
        }
    }
}

#[test]
fn code_and_calls_in_any_mix_are_read_alike_in_any_chunks() {
    let marks = ["`", "``", "```", "\n```\n", "\n```xml\n", "\n~~~\n", "\n", "\n\n", " ", "word", "- "];
    let mut random = StdRng::seed_from_u64(1);
    for format in &FORMATS {
        let parser = format.parser();
        for _ in 0..60 {
            let mut answer = String::new();
            for _ in 0..random.random_range(1..10) {
                match random.random_range(0..8) {
                    0 => answer += &text(format, &mut random, 2),
                    1 | 2 => answer += &format.write(&[shell(marks.choose(&mut random).unwrap())]),
                    _ => answer += marks.choose(&mut random).unwrap(),
                }
            }
            let outcome = read(&parser, &answer);
            assert_eq!(read_chunks(&parser, chunks(&answer, &mut random)), outcome, "{answer:?}");
            if outcome.calls.is_empty() && !outcome.is_cut_off && format.name != "openai" {
                assert_eq!(outcome.content, answer);
            }
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn extended_many_more_texts_come_back_whole_or_nothing_can_be_run() {
        check_texts(200..3300);
    }

    /// A grammar steers the model only where a closing delimiter is followed by more of the format's markup.
    #[test]
    fn a_strict_tool_gets_any_text_whole_or_nothing_can_be_run() {
        for format in FORMATS.iter().filter(|format| format.is_unescaped()) {
            let grammars = [false, true].map(|is_special| format.strict(is_special, ToolChoice::Auto));
            let mut whole = 0;
            for seed in 0..100 {
                let mut random = StdRng::seed_from_u64(seed);
                let text = text(format, &mut random, 0);
                let calls = [save(&text, random.random())];
                let is_right = match grammars.choose(&mut random).unwrap().read(&format.write(&calls)) {
                    Some(outcome) if outcome == Outcome::of("", &calls) => {
                        whole += 1;
                        true
                    }
                    Some(outcome) => {
                        outcome.is_cut_off && outcome.calls.is_empty() || spells_another_argument(format, &text, &outcome)
                    }
                    None => text
                        .split_once(format.delimiters()[1])
                        .is_some_and(|(_, rest)| rest.trim_start().chars().next().is_none_or(|next| "<},".contains(next))),
                };
                assert!(is_right, "{}, seed {seed}: {text:?}", format.name);
            }
            assert!(whole >= 75, "{}: {whole} whole", format.name);
        }
    }
}
