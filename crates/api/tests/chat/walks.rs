//! Random walks under the grammars: whatever a model could write must parse, and be valid.

use crate::{DEMO, model_with, question, tool};
use millrace_api::chat::{Chat, Constraint, Delta, Overrides, Plan, ReasoningFormat, ToolChoice, ToolFormat};
use millrace_checkpoint::{Checkpoint, Special};
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

const FORMATS: [&str; 10] = [
    "hermes",
    "qwen3_coder",
    "llama3_json",
    "mistral",
    "deepseek_v3",
    "deepseek_v31",
    "glm45",
    "openai",
    "phi4_mini_json",
    "kimi_k2",
];
const MARKERS: &str = "<think> </think> <tool_call> </tool_call> <arg_key> </arg_key> <arg_value> </arg_value> [TOOL_CALLS] [ARGS] \
    <｜tool▁calls▁begin｜> <｜tool▁call▁begin｜> <｜tool▁sep｜> <｜tool▁call▁end｜> <｜tool▁calls▁end｜> <|start|> <|channel|> <|constrain|> \
    <|message|> <|end|> <|tool_call|> <|/tool_call|> <|tool_call_begin|> <|tool_call_argument_begin|> <|tool_call_end|>";
const EXITS: [&str; 12] = [
    "\"",
    "'",
    "}",
    "]",
    ",",
    "\n</parameter>",
    "</arg_value>",
    "</think>",
    "<|end|>",
    "</｜DSML｜parameter>",
    "<|\"|>",
    "<channel|>",
];
/// The formats that a template chooses: the parser's name, the signs in the template, and the tokens that may be special.
const VARIANTS: [(&str, &str, &str); 10] = [
    ("minimax_m2", "<minimax:tool_call>", "<minimax:tool_call> </minimax:tool_call>"),
    ("granite", "<|start_of_role|>", "<|tool_call|>"),
    ("olmo3", "<function_calls>", "<function_calls> </function_calls>"),
    ("lfm2", "<|tool_list_start|>", "<|tool_call_start|> <|tool_call_end|>"),
    ("llama4_pythonic", "[func_name1(", "<|python_start|>"),
    ("glm47", "</arg_key><arg_value>", "<tool_call> </tool_call> <arg_key> </arg_key> <arg_value> </arg_value>"),
    ("nemotron_json", "<TOOLCALL>", "<TOOLCALL> </TOOLCALL>"),
    ("deepseek_v32", "<｜DSML｜function_calls>", "｜DSML｜"),
    ("deepseek_v4", "<｜DSML｜tool_calls>", "｜DSML｜ <think> </think>"),
    ("gemma4", "<|tool_call> <channel|>", "<|tool_call> <tool_call|> <|\"|> <|channel> <channel|>"),
];
const STEPS_MAX: usize = 2000;

#[derive(Debug, Default)]
pub(crate) struct Answer {
    pub content: String,
    pub reasoning: String,
    pub calls: Vec<(String, String)>,
}

pub(crate) fn parse(model: &Checkpoint, plan: &Plan, tokens: &[u32]) -> Answer {
    let mut stream = model.text.as_ref().unwrap().decode_stream_with(&[], Special::KeepOnly(plan.markers.clone()));
    let (mut parser, mut answer) = (plan.parser.clone(), Answer::default());
    let mut deltas: Vec<Delta> = tokens.iter().filter_map(|&id| stream.push(id)).flat_map(|text| parser.push(&text)).collect();
    deltas.extend(parser.finish());
    for delta in deltas {
        match delta {
            Delta::Content(text) => answer.content += &text,
            Delta::Reasoning(text) => answer.reasoning += &text,
            Delta::ToolCall { name, .. } => answer.calls.push((name, String::new())),
            Delta::Arguments { index, json } => answer.calls[index].1 += &json,
        }
    }
    answer
}

/// Samples among the allowed tokens, and often takes a way out of free text, so that walks end.
fn walk(model: &Checkpoint, plan: &Plan, random: &mut StdRng) -> Answer {
    let (text, grammar) = (model.text.as_ref().unwrap(), plan.grammar.as_ref().unwrap());
    let mut matcher = model.grammars().unwrap().compile(grammar).unwrap_or_else(|error| panic!("{error}\n{grammar}"));
    let exits = EXITS.map(|exit| text.encode_bare(exit).unwrap());
    let (mut tokens, mut exit) = (Vec::new(), &[][..]);
    for _ in 0..STEPS_MAX {
        let mut logits = vec![0.0; model.config.vocab_size];
        matcher.mask(&mut logits).unwrap_or_else(|error| panic!("{error} after {:?}\n{grammar}", text.decode(&tokens, false)));
        let allowed = |id: u32| logits[id as usize] == 0.0;
        if exit.is_empty() && random.random_bool(0.7) {
            exit = &exits[random.random_range(0..exits.len())];
        }
        let token = match exit.split_first() {
            _ if allowed(model.config.eos[0]) && random.random_bool(0.6) => model.config.eos[0],
            Some((&next, _)) if allowed(next) => next,
            _ => (0..).zip(&logits).filter(|(_, logit)| **logit == 0.0).choose(random).unwrap().0,
        };
        exit = exit.strip_prefix(&[token]).unwrap_or_default();
        matcher.advance(token).unwrap();
        if model.config.eos.contains(&token) {
            return parse(model, plan, &tokens);
        }
        tokens.push(token);
    }
    // By token, since one cut character would make all byte tokens unreadable.
    let written: String = tokens.iter().map(|token| text.decode(&[*token], false).unwrap()).collect();
    panic!("no end: {written:?}");
}

/// A validator for the keywords that these tests use.
fn valid(root: &Value, schema: &Value, value: &Value) -> bool {
    let fields = || value.as_object().into_iter().flatten();
    let is = |name: &Value| match name.as_str().unwrap() {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.as_f64().is_some_and(|x| x.fract() == 0.0),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        _ => value.is_null(),
    };
    let size = value.as_str().map(|text| text.chars().count()).or(value.as_array().map(Vec::len)).map(|size| size as u64);
    schema.as_object().unwrap().iter().all(|(keyword, rule)| match keyword.as_str() {
        "type" => rule.as_array().map_or_else(|| is(rule), |names| names.iter().any(is)),
        "enum" => rule.as_array().unwrap().contains(value),
        "anyOf" => rule.as_array().unwrap().iter().any(|branch| valid(root, branch, value)),
        "$ref" => valid(root, root.pointer(&rule.as_str().unwrap()[1..]).unwrap(), value),
        "required" => rule.as_array().unwrap().iter().all(|key| value.get(key.as_str().unwrap()).is_some()),
        "properties" => fields().all(|(key, field)| rule.get(key).is_some_and(|inner| valid(root, inner, field))),
        "items" => value.as_array().unwrap().iter().all(|item| valid(root, rule, item)),
        "minimum" => value.as_f64() >= rule.as_f64(),
        "maximum" => value.as_f64() <= rule.as_f64(),
        "minLength" | "minItems" => size >= rule.as_u64(),
        "maxLength" | "maxItems" => size <= rule.as_u64(),
        "$defs" | "description" => true,
        other => panic!("{other}"),
    })
}

fn schemas() -> [Value; 4] {
    let digit = json!({"type": "integer", "minimum": -3, "maximum": 40});
    [
        json!({"type": "object", "properties": {"name": {"type": "string"}, "age": digit}, "required": ["name", "age"]}),
        json!({"type": "object", "required": ["unit", "description"], "properties": {
            "unit": {"enum": ["m", "mm", "1"]}, "description": {"type": "string", "minLength": 2, "maxLength": 5, "description": "A"},
            "on": {"type": "boolean"}, "note": {"anyOf": [{"type": "string"}, {"type": "null"}]},
        }}),
        json!({"type": "object", "required": ["tree"], "properties": {"tree": {"$ref": "#/$defs/node"}}, "$defs": {"node": {
            "type": "object", "properties": {"id": digit, "kids": {"type": "array", "items": {"$ref": "#/$defs/node"}, "maxItems": 1}},
        }}}),
        json!({"type": "object", "required": ["xs", "any"], "properties": {
            "xs": {"type": "array", "items": {"type": "number", "minimum": 0, "maximum": 1}, "minItems": 1, "maxItems": 3},
            "any": {"type": ["string", "boolean"]},
        }}),
    ]
}

fn assert_valid(schema: &Value, json: &str) {
    assert!(serde_json::from_str(json).is_ok_and(|value| valid(schema, schema, &value)), "{json} under {schema}");
}

fn tools() -> Vec<Value> {
    let with_parameters = ["get", "get_all", "a.b", "put-x"].into_iter().zip(schemas()).map(|(name, schema)| tool(name, schema));
    with_parameters.chain([tool("now", Value::Null)]).collect()
}

fn constrained(constraint: Constraint) -> Chat {
    Chat { constraint: Some((constraint, "response_format")), ..question() }
}

fn plan(model: &Checkpoint, chat: &Chat, format: &str, think: bool) -> Plan {
    let tool_parser = Some(format.parse::<ToolFormat>().unwrap());
    chat.plan(model.text.as_ref().unwrap(), Overrides { tool_parser, reasoning_parser: think.then_some(ReasoningFormat::Think) })
        .unwrap()
}

fn marked() -> Checkpoint {
    model_with("{{ messages[0].content }}", &MARKERS.split_whitespace().collect::<Vec<_>>())
}

/// Two models whose template has these signs: one that spells the markers, and one that has them as special tokens.
pub(crate) fn spelled_and_special(signs: &str, special: &str) -> [Checkpoint; 2] {
    let template = format!("{{# {signs} #}}{{{{ messages[0].content }}}}");
    ["", special].map(|special| model_with(&template, &special.split_whitespace().collect::<Vec<_>>()))
}

/// The answer, if the plan's grammar allows `output` and may end there.
pub(crate) fn accepted(model: &Checkpoint, plan: &Plan, output: &str) -> Option<Answer> {
    let mut matcher = model.grammars().unwrap().compile(plan.grammar.as_ref().unwrap()).unwrap();
    let tokens = model.text.as_ref().unwrap().encode_bare(output).unwrap();
    let allowed = tokens.iter().chain(&model.config.eos[..1]).all(|&token| {
        let mut logits = vec![0.0; model.config.vocab_size];
        matcher.mask(&mut logits).unwrap();
        logits[token as usize] == 0.0 && matcher.advance(token).is_ok()
    });
    allowed.then(|| parse(model, plan, &tokens))
}

#[test]
fn constraints_allow_exactly_their_language() {
    let arithmetic =
        "# sums\nroot ::= term (\n \"+\" term )*\nterm ::= num | \"(\" root \")\"\nnum ::= [1-9] [0-9]{0,2} | \"\\x30\"";
    let cases: [(Constraint, &[&str], &[&str]); 14] = [
        (Constraint::JsonObject, &["{}", r#"{"a": [1,{"b":null}]}"#], &["[]", "{ }", " {}", "{}\n"]),
        (
            Constraint::JsonSchema(json!({"anyOf": [{"type": "number"}, {"type": "string", "pattern": "^(?!x)"}]})),
            &["1.5", r#""y""#],
            &[r#""x""#],
        ),
        (Constraint::JsonSchema(json!({"type": "string", "format": "path"})), &[r#""/a/b""#], &["1"]),
        (
            Constraint::JsonSchema(json!({"type": "string", "format": "uuid4"})),
            &[r#""0f8fad5b-d9cb-469f-a165-70867728950e""#],
            &[r#""0f8fad5b-d9cb-169f-a165-70867728950e""#, r#""0f8fad5b-d9cb-469f-0165-70867728950e""#],
        ),
        (
            Constraint::JsonSchema(json!({
                "type": "object", "propertyNames": {"$ref": "#/$defs/Key"}, "additionalProperties": {"type": "integer"},
                "$defs": {"Key": {"enum": ["a", "b"]}},
            })),
            &["{}", r#"{"b": 1}"#, r#"{"a": 1, "b": 2}"#],
            &[r#"{"c": 1}"#, r#"{"a": "1"}"#],
        ),
        (
            Constraint::LenientJsonSchema(json!({"type": "array", "items": {"type": "null"}, "uniqueItems": true})),
            &["[null]"],
            &["[1]"],
        ),
        (Constraint::JsonSchema(json!({"type": "object", "propertyNames": {"type": "string"}})), &[r#"{"a": 1}"#], &["1"]),
        (Constraint::JsonSchema(json!(true)), &["1", "\"a\""], &["a"]),
        (Constraint::Regex(r"^\d{2}/[\w.]+?\n?$".into()), &["12/a.b", "12/a\n"], &["1/a", "12/", "١٢/a"]),
        (Constraint::Choice(vec!["a.b".into(), "a".into(), "é/\"\n".into()]), &["a.b", "a", "é/\"\n"], &["axb", ""]),
        (Constraint::Choice(vec![String::new(), "a".into()]), &["", "a"], &["b"]),
        (Constraint::Grammar("start: \"a\" B+ // b\nB: \"b\"\n%ignore \" \"".into()), &["ab", "a b b"], &["a"]),
        (Constraint::Grammar(arithmetic.into()), &["0", "(1+20)+300"], &["01", "(1", "1000"]),
        (Constraint::Grammar("root ::= (\"a\" | \"ab\" |) [^\\]a]? \"bc\"".into()), &["abc", "abbc", "bc"], &["]bc"]),
    ];
    for (constraint, good, bad) in cases {
        let plan = plan(&DEMO, &constrained(constraint), "hermes", false);
        good.iter().for_each(|text| assert_eq!(accepted(&DEMO, &plan, text).expect(text).content, *text));
        bad.iter().for_each(|text| assert!(accepted(&DEMO, &plan, text).is_none(), "{text}"));
    }
}

#[test]
fn auto_allows_an_answer_or_a_valid_call() {
    let mut strict = tool("get", schemas()[0].clone());
    strict["function"]["strict"] = true.into();
    let (person, wrong) = (r#"{"name": "Al", "age": 3}"#, r#"{"name": "Al", "age": 99}"#);
    for model in [&*DEMO, &marked()] {
        let hermes = |arguments| format!("<tool_call>\n{{\"name\": \"get\", \"arguments\": {arguments}}}\n</tool_call>");
        let free = plan(model, &Chat { tools: vec![strict.clone()], ..question() }, "hermes", true);
        assert_eq!(accepted(model, &free, "1 < 2").unwrap().content, "1 < 2");
        let answer = accepted(model, &free, &format!("<think>\nhm\n</think>\n\nWait.\n{}", hermes(person))).unwrap();
        assert_eq!((&*answer.reasoning, &*answer.content, &*answer.calls[0].1), ("hm", "Wait.", person));
        assert!(accepted(model, &free, &hermes(wrong)).is_none());
        let either = Chat { tools: vec![strict.clone()], ..constrained(Constraint::JsonSchema(schemas()[0].clone())) };
        let llama = format!("{{\"name\": \"get\", \"parameters\": {person}}}");
        let harmony = format!("<|channel|>commentary to=functions.get <|constrain|>json<|message|>{person}");
        let last = "<|channel|>analysis<|message|>hm<|end|><|start|>assistant<|channel|>final<|message|>";
        for (format, call, before) in [("hermes", hermes(person), ""), ("llama3_json", llama, ""), ("openai", harmony, last)] {
            let plan = plan(model, &either, format, false);
            assert_eq!(accepted(model, &plan, &format!("{before}{person}")).expect(format).content, person);
            assert_eq!(accepted(model, &plan, &call).expect(format).calls, [("get".to_owned(), person.to_owned())]);
            assert!(accepted(model, &plan, &format!("{before}Hello")).is_none());
        }
    }
}

#[test]
fn dates_are_those_of_the_calendar() {
    let dates = ["2024-02-29", "2000-02-29", "0001-12-31", "1999-02-28"].map(|date| ("date", date, true));
    let wrong = ["2023-02-29", "1900-02-29", "0000-01-01", "2024-04-31"].map(|date| ("date", date, false));
    let times = [("date-time", "2024-02-29T23:59:59.5+01:00", true), ("date-time", "2024-01-01T10:00:60Z", false)];
    for (format, text, valid) in dates.into_iter().chain(wrong).chain(times) {
        let plan = plan(&DEMO, &constrained(Constraint::JsonSchema(json!({"type": "string", "format": format}))), "hermes", false);
        assert_eq!(accepted(&DEMO, &plan, &format!("\"{text}\"")).is_some(), valid, "{text}");
    }
}

#[test]
fn required_calls_have_a_way_to_end_and_leave_no_content() {
    let chat = Chat { tools: vec![tool("now", Value::Null)], tool_choice: ToolChoice::Required, ..question() };
    let (plan, call) = (plan(&DEMO, &chat, "hermes", false), "<tool_call>\n{\"name\": \"now\", \"arguments\": {}}\n</tool_call>\n");
    let count = |output: String| accepted(&DEMO, &plan, &output).map(|answer| answer.calls.len());
    assert_eq!([call.into(), format!("{call}\n"), call.repeat(8), call.repeat(9)].map(count), [Some(1), Some(1), Some(8), None]);
    let cut = parse(&DEMO, &plan, &DEMO.text.as_ref().unwrap().encode_bare(&format!("{call}{}", &call[..20])).unwrap());
    assert_eq!((cut.content.as_str(), cut.calls.len()), ("", 1));
}

fn example(format: &str, arguments: &str) -> String {
    let pairs = serde_json::from_str::<Value>(arguments).unwrap();
    let tagged = |write: fn(&str, &Value) -> String| {
        pairs.as_object().unwrap().iter().map(|(key, value)| write(key, value)).collect::<String>()
    };
    match format {
        "hermes" => format!("<tool_call>\n{{\"name\": \"read\", \"arguments\": {arguments}}}\n</tool_call>"),
        "qwen3_coder" => {
            format!(
                "<tool_call>\n<function=read>\n{}</function>\n</tool_call>",
                tagged(|key, value| format!("<parameter={key}>\n{value}\n</parameter>\n"))
            )
        }
        "glm45" => format!(
            "<tool_call>read\n{}</tool_call>",
            tagged(|key, value| format!("<arg_key>{key}</arg_key>\n<arg_value>{value}</arg_value>\n"))
        ),
        "llama3_json" => format!("{{\"name\": \"read\", \"parameters\": {arguments}}}"),
        "mistral" => format!("[TOOL_CALLS][{{\"name\": \"read\", \"arguments\": {arguments}}}]"),
        _ => format!("<|channel|>commentary to=functions.read <|constrain|>json<|message|>{arguments}"),
    }
}

#[test]
fn forced_arguments_come_in_any_order_and_may_end_open_reasoning() {
    let number = json!({"type": "integer"});
    let spans = json!({"type": "array", "items": {"$ref": "#/$defs/span"}});
    let schema = json!({
        "type": "object", "properties": {"file": number, "end": number, "start": number, "spans": spans}, "required": ["file"],
        "$defs": {"span": {"type": "object", "properties": {"a": number, "b": number}, "additionalProperties": number}},
    });
    let chat = Chat { tools: vec![tool("read", schema)], tool_choice: ToolChoice::Required, ..question() };
    for model in [&*DEMO, &marked()] {
        for format in ["hermes", "qwen3_coder", "glm45", "llama3_json", "mistral", "openai"] {
            let plan = plan(model, &chat, format, true);
            let arguments = r#"{"start": 2, "spans": [{"b":1,"c":3,"a":2}], "end": 9, "file": 1}"#;
            let call = example(format, arguments);
            assert_eq!(accepted(model, &plan, &call).expect(format).calls, [("read".into(), arguments.into())]);
            assert!(accepted(model, &plan, &example(format, r#"{"start": 2}"#)).is_none(), "{format}: a required one is missing");
            assert!(accepted(model, &plan, &call.replacen("end", "start", 1)).is_none(), "{format}: one is there twice");
            if !matches!(format, "llama3_json" | "openai") {
                let answer = accepted(model, &plan, &format!("<think>hm\n{call}")).expect(format);
                assert_eq!((answer.reasoning.as_str(), answer.calls.len()), ("hm", 1), "{format}");
            }
        }
    }
}

#[test]
fn a_forced_call_can_end_although_a_parameter_is_not_closed() {
    let schema = json!({"properties": {"path": {"type": "string"}, "count": {"type": "integer"}}, "required": ["path", "count"]});
    let mut chat = Chat { tools: vec![tool("read", schema)], tool_choice: ToolChoice::Required, ..question() };
    let bodies =
        ["<parameter=path>\na\n<parameter=count>\n5\n</parameter>", "<parameter=count>\n5\n</parameter>\n<parameter=path>\na"];
    for (model, strict) in [(&*DEMO, false), (&marked(), false), (&*DEMO, true)] {
        chat.tools[0]["function"]["strict"] = strict.into();
        let plan = plan(model, &chat, "qwen3_coder", false);
        for body in bodies {
            let answer = accepted(model, &plan, &format!("<tool_call>\n<function=read>\n{body}\n</function>\n</tool_call>"));
            let arguments = answer.map(|answer| serde_json::from_str::<Value>(&answer.calls[0].1).unwrap());
            // An opening tag sets a strict call free too, and the parser checks it.
            assert_eq!(arguments, (!strict || body == bodies[0]).then(|| json!({"path": "a", "count": 5})), "{body}");
        }
    }
}

mod slow {
    use super::*;

    #[test]
    fn structured_answers_are_valid() {
        let mut random = StdRng::seed_from_u64(1);
        for (round, schema) in schemas().iter().cycle().take(200).enumerate() {
            let plan = plan(&DEMO, &constrained(Constraint::JsonSchema(schema.clone())), "hermes", round % 5 == 0);
            assert_valid(schema, &walk(&DEMO, &plan, &mut random).content);
        }
    }

    /// With markers that are spelled out, and with markers that are special tokens.
    #[test]
    fn forced_calls_are_valid_in_every_format() {
        let (mut random, marked) = (StdRng::seed_from_u64(2), marked());
        let variants = VARIANTS.map(|(format, signs, special)| spelled_and_special(signs, special).map(|model| (model, [format])));
        let variants = variants.iter().flatten().map(|(model, format)| (model, &format[..], 15));
        for (model, formats, rounds) in [(&*DEMO, &FORMATS[..], 6), (&marked, &FORMATS[..], 24)].into_iter().chain(variants) {
            for (format, round) in formats.iter().flat_map(|format| (0..rounds).map(move |round| (format, round))) {
                let named = tools()[round / 3 % 5]["function"]["name"].as_str().unwrap().to_owned();
                let tool_choice = if round % 3 == 0 { ToolChoice::Named(named.clone()) } else { ToolChoice::Required };
                let chat = Chat { tools: tools(), tool_choice, parallel_tool_calls: round % 3 != 1, ..question() };
                // The parser of `auto` would show any text that is not part of a call.
                let auto = Chat { tool_choice: ToolChoice::Auto, parallel_tool_calls: true, ..chat.clone() };
                let [forced, auto] = [&chat, &auto].map(|chat| plan(model, chat, format, round % 2 == 0));
                let answer = walk(model, &Plan { parser: auto.parser, ..forced }, &mut random);
                assert!(answer.content.is_empty() && !answer.calls.is_empty(), "{format}: {answer:?}");
                assert!(round % 3 == 2 || answer.calls.len() == 1, "{format}: {answer:?}");
                assert!(round % 3 != 0 || answer.calls[0].0 == named, "{format}: {answer:?}");
                for (name, arguments) in &answer.calls {
                    match &chat.tools.iter().find(|tool| tool["function"]["name"] == *name).unwrap()["function"]["parameters"] {
                        Value::Null => assert_eq!(arguments, "{}"),
                        schema => assert_valid(schema, arguments),
                    }
                }
            }
        }
    }
}
