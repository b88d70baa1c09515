//! Each limit that the docs state is the real one: a request at the limit is accepted and can be generated, and one beyond it is
//! refused with the limit's value.

use millrace_api::adapters::Api;
use millrace_api::generation::{Context, Generation};
use millrace_api::request::Rules;
use millrace_checkpoint::Checkpoint;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use serde_json::{Map, Value, json};

use crate::{model_with, tool};

/// Templates that print no tools, so that the context is not the limit.
const HERMES: &str = "{# <tool_call> #}{{ tools[0].function.name if tools }}{% for m in messages %}{{ m.content }}{% endfor %}";
const QWEN_CODER: &str = "{# <tool_call> <function= <parameter= #}{{ tools[0].function.name if tools }}{% for m in messages %}{{ m.content }}{% endfor %}";

fn accept(model: &Checkpoint, more: &Value) -> Result<Generation, String> {
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    let mut body = more.as_object().unwrap().clone();
    body.entry("messages").or_insert(json!([{"role": "user", "content": "Hi"}]));
    let accepted = Api::Chat.accept(&Context::from(rules), &body);
    accepted.map(|(generation, _)| generation).map_err(|error| error.message)
}

/// `request` makes a request of a size, and `size` is the largest that the docs allow.
fn holds(template: &str, size: usize, named: &str, request: impl Fn(usize) -> Value) {
    let model = model_with(template, &[]);
    let refusal = accept(&model, &request(size + 1)).err().expect("beyond the limit");
    assert!(refusal.contains(named), "{refusal}");
    let Some(lark) = accept(&model, &request(size)).unwrap().extras.options.logits.grammar else { return };
    let (mut matcher, mut random) = (model.grammars().unwrap().compile(&lark).unwrap(), StdRng::seed_from_u64(1));
    for _ in 0..200 {
        let mut logits = vec![0.0; model.config.vocab_size];
        matcher.mask(&mut logits).unwrap();
        // Neither the end nor a closing brace while anything else is allowed, and a quote often, to get past many properties.
        let [end, brace, quote] = [0, 1 + u32::from(b'}'), 1 + u32::from(b'"')];
        let allowed = || (0..).zip(&logits).filter(|(_, logit)| **logit == 0.0).map(|(token, _)| token);
        let open = allowed().filter(|token| ![end, brace].contains(token)).choose(&mut random);
        matcher.advance(allowed().find(|token| *token == quote).or(open).or(allowed().next()).unwrap()).unwrap();
    }
}

fn object(properties: usize) -> Value {
    let properties: Map<_, _> = (0..properties).map(|key| (format!("key{key}"), json!({"type": "string"}))).collect();
    json!({"type": "object", "properties": properties})
}

/// Only a strict tool is refused for the size of its schema.
fn required(tools: impl Iterator<Item = Value>) -> Value {
    let strict = |mut tool: Value| {
        tool["function"]["strict"] = true.into();
        tool
    };
    json!({"tools": tools.map(strict).collect::<Value>(), "tool_choice": "required"})
}

/// `value` with a description that brings it to `bytes`.
fn padded(mut value: Value, bytes: usize) -> Value {
    value["description"] = "".into();
    value["description"] = "x".repeat(bytes - value.to_string().len()).into();
    value
}

/// Distinct words of seven letters.
fn words(count: usize) -> impl Iterator<Item = String> {
    let letter = |hash: u64, place: u64| char::from(b'a' + (hash >> (8 * place)) as u8 % 26);
    (1..=count as u64).map(millrace_types::sampling::mix).map(move |hash| (0..7).map(|place| letter(hash, place)).collect())
}

#[test]
fn bytes_of_tools() {
    let envelope = required([tool("f", json!(0))].into_iter())["tools"][0].to_string().len() - 1;
    holds(HERMES, 1 << 20, "1048576", |bytes| required([tool("f", padded(object(3), bytes - envelope))].into_iter()));
}

#[test]
fn properties_of_a_response() {
    holds(HERMES, 1500, "1500", |count| json!({"guided_json": object(count)}));
}

#[test]
fn nesting_of_a_schema() {
    let nested =
        |levels| (1..levels).fold(json!({"type": "string"}), |items, _| json!({"type": "array", "items": items, "minItems": 1}));
    holds(HERMES, 64, "64", |levels| json!({"guided_json": nested(levels)}));
}

#[test]
fn bytes_of_a_schema() {
    let names = json!({"enum": words(26_000).collect::<Value>()});
    holds(HERMES, 256 << 10, "262144", |bytes| json!({"guided_json": padded(names.clone(), bytes)}));
}

#[test]
fn bytes_of_choices() {
    holds(HERMES, 8192, "65536", |count| json!({"guided_choice": words(count).collect::<Value>()}));
}

#[test]
fn bytes_of_a_regex() {
    holds(HERMES, 8192, "65536", |count| json!({"guided_regex": words(count).collect::<Vec<_>>().join("|")}));
}

#[test]
fn bytes_of_a_grammar() {
    let quoted = |count| words(count).map(|word| format!("{word:?}")).collect::<Vec<_>>().join("|");
    holds(HERMES, 6553, "65536", |count| json!({"guided_grammar": format!("start: {}", quoted(count))}));
}

#[test]
fn what_is_bounded_in_total() {
    holds(HERMES, 64, "32768", |count| json!({"bad_words": vec!["1".repeat(512); count]}));
    let messages = json!([{"role": "user", "content": "x".repeat(4000)}]);
    holds(HERMES, 23, "95325 tokens", |n| json!({"messages": messages, "prompt_logprobs": 20, "n": n}));
}

mod slow {
    use super::*;

    #[test]
    fn properties_of_all_tools() {
        let tools = |properties| {
            let own = |number| {
                let keys = (0..properties).map(|key| (format!("k{number}_{key}"), json!({"type": "string"})));
                tool(&format!("f{number}"), json!({"type": "object", "properties": keys.collect::<Map<_, _>>()}))
            };
            required((0..512).map(own))
        };
        holds(HERMES, 16, "1048576", |properties| tools(if properties == 16 { 16 } else { 40 }));
    }

    #[test]
    fn tools_and_their_names() {
        for template in [HERMES, QWEN_CODER] {
            holds(template, 512, "512", |count| required((0..count).map(|number| tool(&format!("f{number}"), object(5)))));
            holds(template, 128, "128", |bytes| required([tool(&"f".repeat(bytes), object(1))].into_iter()));
        }
    }

    #[test]
    fn properties_of_tools_with_a_tag_for_each() {
        holds(QWEN_CODER, 1500, "1500", |count| required([tool("f", object(count))].into_iter()));
    }

    #[test]
    fn properties_of_tools() {
        holds(HERMES, 1500, "1500", |count| required([tool("f", object(count))].into_iter()));
        holds(HERMES, 750, "1500", |count| required((0..4).map(|number| tool(&format!("f{number}"), object(count)))));
    }
}
