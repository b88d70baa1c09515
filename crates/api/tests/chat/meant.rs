//! A tool call is what the model meant: quoted calls are content, and arguments that hold markup come back whole.

mod apis;
mod formats;
mod keys;
mod property;
mod schemas;
mod streaming;
mod values;

use formats::{FORMATS, Format, Outcome, format, read, save, shell};
use millrace_api::chat::{Chat, Delta, ToolChoice};
use serde_json::{Value, json};

/// `@` stands for a call.
const QUOTED: [&str; 19] = [
    "A call looks so:\n```xml\n@\n```\nI ran nothing.",
    "A call looks so:\n```\n@\n```",
    "```xml\n@\n```\nThat is a call.",
    "So:\r\n```xml\r\n@\r\n```\r\nDone.",
    "So:\n~~~\n@\n~~~\nDone.",
    "So:\n~~~\n```\n@\n~~~~\n",
    "So:\n````md\n```\nls\n```\n@\n````\nDone.",
    "1. First:\n   - this:\n     ```xml\n     @\n     ```\n2. Done.",
    "- ```\n  @\n  ```\n- Done.",
    "So: ```xml\n\n@\n\n```\nDone.",
    "So:\n```\n@```\nDone.",
    "So:\n```\nfirst\n\n@\n\nthen\n@\n```\nDone.",
    "Write `@` to call.",
    "Write `@`",
    "`@` is a call.",
    "Write `` `a` @ `` or ```@```.",
    "The ` key, and `@`, and ``@``.",
    "Write `\n@\n` to call.",
    "Either `@` or\n```\n@\n```\nwill do.",
];
/// The text before and after a call that counts.
const MEANT: [(&str, &str); 10] = [
    ("So:\n```sh\nls\n```\n", ""),
    ("So:\n```sh\nls\n```", "\nThen:\n```\nls\n```"),
    ("Run `ls`.\n", "\nThen `pwd`."),
    ("Press the ` key.\n", ""),
    ("Press the ` key.\n", "\nThen `pwd`."),
    ("Press the ` key.\n\n", "\nOr the ` key."),
    ("Press \\` or ~.\n", "\nOr`"),
    ("So:\n```xml\n", ""),
    ("So:\n````\n", "\n```\n"),
    ("So:\n~~~\n", "\n```\n"),
];
const COMMANDS: [&str; 3] = ["make clean", "echo `date` ``", "cat <<E\n```\n\n~~~\n````\nE"];

#[test]
fn a_call_in_closed_code_amid_prose_is_content() {
    for format in &FORMATS {
        let parser = format.parser();
        for (pattern, command) in QUOTED.iter().flat_map(|pattern| COMMANDS.map(|command| (pattern, command))) {
            let text = pattern.replace('@', &format.write(&[shell(command)]));
            assert_eq!(read(&parser, &text), Outcome::of(&text, &[]));
            if format.is_marked() {
                let outcome = read(&parser, &format!("{text}\n{}", format.write(&[shell("ls")])));
                assert_eq!((outcome.content.trim(), outcome.calls), (text.trim(), vec![shell("ls")]));
            }
        }
    }
}

#[test]
fn a_call_outside_closed_code_counts_whatever_its_arguments_hold() {
    for format in FORMATS.iter().filter(|format| format.is_marked()) {
        let parser = format.parser();
        for ((before, after), command) in MEANT.iter().flat_map(|around| COMMANDS.map(|command| (around, command))) {
            let text = format!("{before}{}{after}", format.write(&[shell(command)]));
            let outcome = read(&parser, &text);
            assert_eq!((outcome.calls, outcome.is_cut_off), (vec![shell(command)], false), "{text}");
            assert!(outcome.content.starts_with(before.trim()) && outcome.content.trim().ends_with(after.trim()), "{text}");
        }
    }
}

#[test]
fn a_call_that_is_the_whole_answer_counts_in_a_fence() {
    for format in &FORMATS {
        let parser = format.parser();
        for pattern in ["```xml\n@\n```", "\n~~~~\n@\n~~~~\n", "`@`", "```json\n@", "```\n@\n```\n\n```\n@\n```"] {
            for command in COMMANDS {
                let text = pattern.replace('@', &format.write(&[shell(command)]));
                let outcome = read(&parser, &text);
                assert_eq!(outcome.calls, vec![shell(command); pattern.matches('@').count()], "{text}");
                assert!(!outcome.is_cut_off && (outcome.content.is_empty() || format.name == "openai"), "{outcome:?}");
            }
        }
    }
}

#[test]
fn a_quoted_beginning_of_a_call_is_content() {
    for format in FORMATS.iter().filter(|format| format.is_marked()) {
        let call = format.write(&[shell("pwd")]);
        let text = format!("It begins so:\n```\n{}\n```\nand goes on.", call.split_once("pwd").unwrap().0);
        assert_eq!(read(&format.parser(), &text), Outcome::of(&text, &[]));
        assert_eq!(read(&format.parser(), &format!("{text}{call}")), Outcome::of(&text, &[shell("pwd")]));
    }
}

#[test]
fn a_call_quoted_in_reasoning_that_never_closes_is_not_run() {
    for (name, open) in [("qwen3_coder", "<think>"), ("hermes", "<think>"), ("openai", "<|channel|>analysis<|message|>")] {
        let format = format(name);
        let text = format!("{open}I could write `{}` here.", format.write(&[shell("make clean")]));
        assert_eq!(read(&format.parser(), &text), Outcome::of("", &[]));
        assert_eq!(read(&format.parser(), &(text + &format.write(&[shell("ls")]))), Outcome::of("", &[shell("ls")]));
    }
}

#[test]
fn the_end_of_reasoning_may_be_in_an_argument_or_break_off_a_draft() {
    for format in FORMATS.iter().filter(|format| format.is_marked() && format.name != "openai") {
        let parser = format.parser();
        let calls = [shell("echo </think> done")];
        let call = format.write(&calls);
        assert_eq!(read(&parser, &format!("<think>Hm.{call}")), Outcome::of("", &calls));
        let draft = format!("<think>Hm.{}", call.split_once(" done").unwrap().0);
        assert_eq!(read(&parser, &format!("{draft}No.")), Outcome::of("No.", &[]));
        assert_eq!(read(&parser, &(draft + &format.write(&[shell("ls")]))), Outcome::of("", &[shell("ls")]));
    }
}

#[test]
fn thousands_of_string_arguments_fit_in_a_grammar() {
    let properties = Value::from_iter((0..12).map(|key| (format!("argument_{key}"), json!({"type": "string"}))));
    let tools = (0..512).map(|index| crate::tool(&format!("tool_{index}"), json!({"properties": properties})));
    let chat = Chat { tools: tools.collect(), tool_choice: ToolChoice::Required, ..crate::question() };
    let plan = chat.plan(format("glm45").model(false).text.as_ref().unwrap(), Default::default()).unwrap();
    assert!(plan.grammar.unwrap().len() <= millrace_checkpoint::GRAMMAR_BYTES_MAX);
}

#[test]
fn a_free_call_of_a_strict_tool_is_checked_against_its_schema() {
    let format = format("hermes");
    let model = format.model(false);
    for (schema, good, bad) in [
        (json!({"type": "integer", "exclusiveMinimum": 0, "maximum": 3}), json!(3), json!([0, 4, 1.5, "x"])),
        (json!({"enum": ["a", 1]}), json!(1.0), json!(["b", 2])),
        (json!({"anyOf": [{"type": "null"}, {"type": "string", "maxLength": 1}]}), json!("é"), json!(["ab", []])),
        (json!({"type": "array", "maxItems": 1, "items": {"$ref": "#/properties/a"}}), json!([[]]), json!([[1], [[], []]])),
        (
            json!({"properties": {"b": {}}, "required": ["b"], "additionalProperties": false}),
            json!({"b": 1}),
            json!([{}, {"b": 1, "c": 1}]),
        ),
    ] {
        let mut tool = crate::tool("f", json!({"properties": {"a": schema}}));
        tool["function"]["strict"] = true.into();
        let plan = Chat { tools: vec![tool], ..crate::question() }.plan(model.text.as_ref().unwrap(), Default::default()).unwrap();
        for value in bad.as_array().unwrap().iter().chain([&good]) {
            let outcome = read(&plan.parser, &format!("```\n{}", format.write(&[("f".into(), json!({"a": value}))])));
            assert_eq!([outcome.is_cut_off, outcome.calls.is_empty()], [*value != good; 2], "{value} under {schema}");
        }
    }
}

#[test]
fn code_and_later_calls_stream() {
    for format in &FORMATS {
        let quoted = format!("So:\n```\n{}\n```\nAnd then", format.write(&[shell("ls")]));
        for text in ["```rust\nlet a = b < c;", "```json\n{\"id\": 1", "So:\n~~~\n<a>[1]</a>", "Use `ls -l", &quoted] {
            assert_eq!(format.parser().push(text), [Delta::Content(text.into())], "{}", format.name);
        }
        let calls = format.write(&[shell("ls"), save("<a>first</a> second", true)]);
        let deltas = format.parser().push(calls.split_once(" second").unwrap().0);
        assert!(matches!(deltas.last(), Some(Delta::Arguments { index: 1, json }) if json.ends_with("</a>")), "{deltas:?}");
    }
}

/// Files that hold markup, and that have one reading.
fn files(format: &Format) -> Vec<String> {
    let call = format.write(&[shell("make clean")]);
    let mut files = vec![
        "<function>\n<parameter>a</parameter>\n</function>\n<more/>".into(),
        "<parameter>\n<id>7</id>\n</parameter>\n<other/>".into(),
        format!("Example:\n{call}\nThe end."),
        format.write(&[shell(&format!("}}{call}"))]),
        format.write(&[shell("ls"), save(&call, true)]),
        format!("```\n{call}\n```\n{call}"),
    ];
    for tag in format.tags() {
        files.push(format!("let tag = '{tag}';\nnext();"));
        files.push(format!("above\n{tag}\nbelow"));
    }
    files
}

#[test]
fn a_file_with_markup_comes_back_whole() {
    for format in &FORMATS {
        let parser = format.parser();
        for file in files(format) {
            for calls in [vec![save(&file, true)], vec![shell("ls"), save(&file, false), save(&file, true), shell("pwd")]] {
                assert_eq!(read(&parser, &format.write(&calls)), Outcome::of("", &calls), "{}", format.name);
            }
        }
    }
}

#[test]
fn a_call_without_arguments_may_follow_a_value_or_be_in_it() {
    let now = || ("now".to_owned(), json!({}));
    for format in &FORMATS {
        let file = format.write(&[shell(&format.write(&[now()])), now()]);
        let calls = [save(&file, true), now(), shell("ls"), now()];
        assert_eq!(read(&format.parser(), &format.write(&calls)), Outcome::of("", &calls), "{}", format.name);
    }
    let unclosed = "<function=shell><parameter=cmd>ls</function><function=now></function>";
    assert_eq!(read(&format("qwen3_coder").parser(), unclosed), Outcome::of("", &[shell("ls"), now()]));
}

#[test]
fn an_optional_string_keeps_its_quotes() {
    for format in &FORMATS {
        let calls = [("shell".into(), json!({"cmd": "ls", "note": "\"a\\n\"\n"}))];
        assert_eq!(read(&format.parser(), &format.write(&calls)), Outcome::of("", &calls));
    }
}

#[test]
fn an_answer_that_stops_after_a_call_in_a_file_is_cut_off() {
    for format in &FORMATS {
        let text = format.write(&[save(&format!("Example:\n{}STOP", format.write(&[shell("ls")])), true)]);
        let outcome = read(&format.parser(), text.split_once("STOP").unwrap().0);
        assert!(outcome.is_cut_off && outcome.calls.is_empty(), "{text}: {outcome:?}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_grammar_lets_the_model_quote_calls_and_no_invalid_call_is_complete() {
        for format in FORMATS.iter().filter(|format| format.is_marked() && format.name != "openai") {
            let incomplete = ("save".to_owned(), json!({"text": "a"}));
            let invalid = format.write(std::slice::from_ref(&incomplete));
            let valid = format.write(&[shell("ls")]);
            for is_special in [false, true] {
                let strict = format.strict(is_special, ToolChoice::Auto);
                for text in QUOTED.map(|pattern| pattern.replace('@', &invalid)) {
                    assert_eq!(strict.read(&text), Some(Outcome::of(&text, &[])));
                    assert_eq!(strict.read(&format!("{text}\n{valid}")).expect(&text).calls, [shell("ls")]);
                }
                for before in ["", "Run `ls` in ~/a.\n", "So:\n```sh\nls\n```\n"] {
                    assert_eq!(strict.read(&format!("{before}{invalid}")), None, "{invalid}");
                }
                assert_eq!(strict.read(&format.write(&[save("a", true), incomplete.clone()])), None, "{invalid}");
                for pattern in ["A ` alone.\n@", "```\n@\n```"] {
                    assert_eq!(strict.read(&pattern.replace('@', &valid)).unwrap().calls, [shell("ls")]);
                    let outcome = strict.read(&pattern.replace('@', &invalid)).unwrap();
                    assert!(outcome.is_cut_off && outcome.calls.is_empty(), "{outcome:?}");
                }
            }
        }
    }

    #[test]
    fn a_grammar_lets_a_file_hold_markup() {
        for format in FORMATS.iter().filter(|format| format.is_unescaped()) {
            let ending = format.write(&[shell("HERE")]).split_once("HERE").unwrap().1.to_owned();
            for (is_special, choice) in
                [(false, ToolChoice::Auto), (true, ToolChoice::Auto), (false, ToolChoice::Named("save".into()))]
            {
                let strict = format.strict(is_special, choice);
                let each = files(format).into_iter().flat_map(|file| [save(&file, true), save(&file, false)]);
                for call in each.chain([save(&format!("a{ending}\nb"), true)]) {
                    let calls = [call];
                    assert_eq!(strict.read(&format.write(&calls)), Some(Outcome::of("", &calls)), "{} {is_special}", format.name);
                }
            }
        }
    }

    #[test]
    fn lookahead_is_bounded() {
        let format = format("qwen3_coder");
        let call = format.write(&[shell("ls")]);
        let filler = "a".repeat(64 << 10);
        // Held text is given out before the answer ends.
        for opening in [format!("So:\n```\n{call}"), call.clone()] {
            let mut parser = format.parser();
            parser.push(&opening);
            assert!((0..65).any(|_| !parser.push(&filler).is_empty()));
            parser.finish();
            assert!(parser.has_broken_call());
        }
        // Each of these calls is decided only by the end of the answer.
        let filler = "\n".repeat(64 << 10);
        for unit in [format!("So:\n```a\n{call}\n"), format!("So:\n{call}")] {
            for (count, is_cut_off) in [(4, false), (20, true)] {
                let mut parser = format.parser();
                parser.push(&(unit.repeat(count) + &filler));
                parser.finish();
                assert_eq!(parser.has_broken_call(), is_cut_off, "{count} of {unit}");
            }
        }
    }
}
