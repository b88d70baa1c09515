//! A chat's breakpoints are where the prompts of later requests really leave its prompt, whatever the template.

use std::path::Path;

use millrace_api::adapters::{Accepted, Answer, Api, Head};
use millrace_api::generation::Context;
use millrace_api::images::{self, Description};
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::{Checkpoint, TokenCache};
use millrace_types::identity::TenantKey;
use millrace_types::message::BreakpointKind::{self, Opening, PreviousTurn, Question, System};
use serde_json::{Value, json};

use crate::{model_of, model_with};

const DROPS_REASONING: &str = include_str!("../../../../tests/data/templates/drops-reasoning.jinja");
const CHANNELS: &str = include_str!("../../../../tests/data/templates/channels.jinja");
const ALTERNATING: &str = include_str!("../../../../tests/data/templates/alternating.jinja");
const MESSAGE: &str =
    "[{{ m.role }}]{{ m.reasoning_content }}|{{ m.content }}{% for c in m.tool_calls %}{{ c.function | tojson }}{% endfor %}";
const OPENING: &str = "{% if add_generation_prompt %}[assistant]{% endif %}";

/// Templates that keep all reasoning, and write something else between the messages.
fn unusual_templates() -> [String; 4] {
    let each = |before: &str, after: &str| format!("{{% for m in messages %}}{before}{MESSAGE}{{% endfor %}}{after}{OPENING}");
    let before_question = "{% if m.role == 'user' and 'user' not in messages[loop.index:] | map(attribute='role') | list %}\
        {{ tools | tojson }}{% endif %}";
    [
        format!("{{{{ tools | tojson }}}}{}", each("", "")),
        format!("{{{{ tools | tojson }}}}{}", each("Message {{ loop.index }}: ", "")),
        each(before_question, ""),
        each("", "{{ tools | tojson }}"),
    ]
}

fn model(template: &str) -> Checkpoint {
    let mut config = crate::llama();
    config["max_position_embeddings"] = 131_072.into();
    model_of(config, Some(template), &["<|im_start|>", "<|im_end|>", "<|start|>", "<|message|>", "<|channel|>", "<|end|>"])
}

fn context(model: &Checkpoint) -> Context<'_> {
    Context::from(Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 })
}

fn accept(context: &Context, api: Api, body: &Value) -> Result<Accepted, String> {
    let mut body = body.as_object().unwrap().clone();
    let mut described = Vec::new();
    for image in images::take(api, &mut body, images::IMAGES_MAX).unwrap() {
        described.push(Description::new(image.place, ([1; 32], &[]), [64, 64]));
    }
    images::describe(&mut body, &described);
    api.take(context, &mut body, true).map_err(|error| error.message)
}

/// A request's tokens and breakpoints.
#[derive(Debug, PartialEq)]
struct Prompt {
    tokens: Vec<u32>,
    places: Vec<(BreakpointKind, usize)>,
}

impl Prompt {
    fn of(context: &Context, api: Api, body: &Value) -> Result<Self, String> {
        let (mut generation, _) = accept(context, api, body)?;
        let places = generation.extras.options.breakpoints.iter().map(|place| (place.kind(), place.tokens as usize)).collect();
        Ok(Self { tokens: generation.prompts.remove(0), places })
    }

    fn shared_with(&self, later: &Self) -> usize {
        self.tokens.iter().zip(&later.tokens).take_while(|(own, other)| own == other).count()
    }

    /// The shared tokens that `later` computes again, if states are kept only at the breakpoints and at the end.
    fn lost_by(&self, later: &Self) -> usize {
        let shared = self.shared_with(later);
        let kept = self.places.iter().map(|(_, tokens)| *tokens).chain([self.tokens.len()]);
        shared - kept.filter(|tokens| *tokens <= shared).max().unwrap_or(0)
    }
}

fn said(role: &str, text: &str) -> Value {
    json!({"role": role, "content": text})
}

/// A call and its result.
fn step(number: usize, reasoning: &str, result: &str) -> [Value; 2] {
    let id = format!("call{number:05}");
    let call = json!({"id": id, "type": "function", "function": {"name": "read", "arguments": "{\"path\": \"a\"}"}});
    [
        json!({"role": "assistant", "content": "", "reasoning_content": reasoning, "tool_calls": [call]}),
        json!({"role": "tool", "tool_call_id": id, "content": result}),
    ]
}

fn answer_and_question(question: &str) -> [Value; 2] {
    [json!({"role": "assistant", "content": "Done.", "reasoning_content": "All is known."}), said("user", question)]
}

fn tools() -> Value {
    let parameters = json!({"type": "object", "properties": {"path": {"type": "string", "description": "Where."}}});
    let tool =
        |name| json!({"type": "function", "function": {"name": name, "description": "Opens a file.", "parameters": parameters}});
    json!([tool("read"), tool("write")])
}

/// Three questions. Texts repeat, hold control tokens and are long, and one loop begins without reasoning.
fn session() -> Vec<Value> {
    let long = "The wheel turns é <|end|> slowly. ".repeat(300);
    let mut messages = vec![said("system", "Keep the log of a mill."), said("user", "Go on")];
    messages.extend((0..3).flat_map(|number| step(number, "Look.", "Go on")));
    messages.extend(answer_and_question("Go on"));
    messages.extend([step(3, "", "Empty"), step(4, "Look again.", &long), step(5, "Once more.", "Short")].concat());
    messages.extend(answer_and_question(" Why é? "));
    messages
}

/// The requests that may follow `messages`, by name.
fn later_chats(messages: &[Value], thinks: bool) -> Vec<(&'static str, Vec<Value>)> {
    let question = messages.iter().rposition(|message| message["role"] == "user").unwrap();
    let mut edited = messages.to_vec();
    edited.last_mut().unwrap()["content"] = "7 others".into();
    vec![
        ("another chat", vec![messages[0].clone(), said("user", "7 others")]),
        ("an edited message", edited),
        ("an edited question", [&messages[..question], &[said("user", "7 others")]].concat()),
        ("a call", [messages, &step(9, if thinks { "Next." } else { "" }, "More")].concat()),
        ("a call without reasoning", [messages, &step(9, "", "More")].concat()),
        ("a question", [messages, &answer_and_question("7 others")].concat()),
    ]
}

/// Compares each request of [`session`] with the requests that may follow it.
fn check(context: &Context, kwargs: &Value, lost_max: usize) -> Result<(), String> {
    let prompt = |messages: &[Value]| {
        Prompt::of(context, Api::Chat, &json!({"messages": messages, "tools": tools(), "chat_template_kwargs": kwargs}))
    };
    let session = session();
    for count in (2..=session.len()).step_by(2) {
        let own = prompt(&session[..count])?;
        assert!(own.places.is_sorted_by(|first, second| first.1 <= second.1), "{:?}", own.places);
        for (name, later) in later_chats(&session[..count], kwargs["enable_thinking"] == true) {
            let lost = own.lost_by(&prompt(&later)?);
            if lost > lost_max {
                return Err(format!(
                    "after {count} messages, {name} loses {lost} tokens: {:?} of {}",
                    own.places,
                    own.tokens.len()
                ));
            }
        }
    }
    Ok(())
}

fn with_and_without_thinking() -> [Value; 2] {
    [json!({"enable_thinking": true}), json!({"enable_thinking": false})]
}

/// Here `<think>\n` is no prefix of the tokens of `<think>\n\n`.
#[test]
fn so_they_do_with_a_vocabulary_of_words_and_the_token_cache() {
    let mut model = Checkpoint::open(crate::DEMO.path()).unwrap();
    model.text = Some(model.text.unwrap().with_chat_template(DROPS_REASONING).unwrap());
    let cache = TokenCache::new(1 << 24);
    let context = Context { token_cache: Some((&cache, TenantKey([7; 32]))), ..context(&model) };
    for kwargs in with_and_without_thinking() {
        assert_eq!(check(&context, &kwargs, 1), Ok(()), "{kwargs}");
    }
}

#[test]
#[ignore = "needs MILLRACE_TEMPLATES, a folder of published chat templates"]
fn so_they_do_with_published_templates() {
    let folder = std::env::var("MILLRACE_TEMPLATES").expect("MILLRACE_TEMPLATES is set");
    let files: Vec<_> = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().path()).collect();
    let mut problems = Vec::new();
    for path in &files {
        let model = model(&std::fs::read_to_string(path).unwrap());
        for kwargs in with_and_without_thinking() {
            // A token is a byte here. An answer's opening has a few, which the next call shares or not.
            problems.extend(
                check(&context(&model), &kwargs, 15).err().map(|problem| format!("{} {kwargs}: {problem}", path.display())),
            );
        }
    }
    assert!(!files.is_empty() && problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn each_api_names_the_same_places() {
    let model = model(DROPS_REASONING);
    let context = context(&model);
    let schema = json!({"type": "object"});
    let history = [[said("system", "Log."), said("user", "Level?")], step(1, "Look.", "3 m")].concat();
    let chat = json!({
        "messages": history,
        "tools": [{"type": "function", "function": {"name": "read", "description": "Reads.", "parameters": schema}}],
    });
    let responses = json!({
        "instructions": "Log.", "tools": [{"type": "function", "name": "read", "description": "Reads.", "parameters": schema}],
        "input": [
            said("user", "Level?"),
            {"type": "reasoning", "summary": [], "content": [{"type": "reasoning_text", "text": "Look."}]},
            {"type": "function_call", "call_id": "call00001", "name": "read", "arguments": "{\"path\": \"a\"}"},
            {"type": "function_call_output", "call_id": "call00001", "output": "3 m"},
        ],
    });
    let messages = json!({
        "system": "Log.", "max_tokens": 1, "thinking": {"type": "adaptive"},
        "tools": [{"name": "read", "description": "Reads.", "input_schema": schema}],
        "messages": [
            said("user", "Level?"),
            {"role": "assistant", "content": [
                {"type": "thinking", "thinking": "Look.", "signature": ""},
                {"type": "tool_use", "id": "call00001", "name": "read", "input": {"path": "a"}},
            ]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "call00001", "content": "3 m"}]},
        ],
    });
    let prompt = Prompt::of(&context, Api::Chat, &chat).unwrap();
    let ends = [
        (System, "Log.<|im_end|>\n<|im_start|>user"),
        (PreviousTurn, "Log.<|im_end|>\n<|im_start|>user"),
        // `<think>` and `<tool_call>` begin alike.
        (Question, "Level?<|im_end|>\n<|im_start|>assistant\n<"),
        (PreviousTurn, "<tool_response>"),
        (Opening, "</tool_response><|im_end|>\n<|im_start|>assistant\n<think>"),
    ];
    assert_eq!(prompt.places.len(), ends.len(), "{:?}", prompt.places);
    for ((kind, tokens), (wanted, end)) in prompt.places.iter().zip(ends) {
        let text = model.text.as_ref().unwrap().decode(&prompt.tokens[..*tokens], false).unwrap();
        assert!(*kind == wanted && text.ends_with(end), "{kind:?}: {text}");
    }
    assert_eq!(Prompt::of(&context, Api::Responses, &responses).unwrap(), prompt);
    assert_eq!(Prompt::of(&context, Api::Messages, &messages).unwrap(), prompt);

    assert_eq!(Prompt::of(&context, Api::Completions, &json!({"prompt": "Level?"})).unwrap().places, []);
    let (without_states, _) = Api::Chat.take(&context, &mut chat.as_object().unwrap().clone(), false).unwrap();
    assert_eq!(without_states.extras.options.breakpoints, []);
}

#[test]
fn a_client_may_drop_the_reasoning_that_a_template_would_keep() {
    let model = model(&unusual_templates()[0]);
    let prompt = |messages: &[Value]| Prompt::of(&context(&model), Api::Chat, &json!({"messages": messages})).unwrap();
    let start = [said("system", "Log."), said("user", "Level?")];
    let own = prompt(&[&start[..], &step(1, "Look.", "3 m"), &step(2, "Again.", "4 m")].concat());
    let later = prompt(&[&start[..], &step(1, "", "3 m"), &step(2, "", "4 m"), &answer_and_question("Flow?")].concat());
    assert_eq!(own.lost_by(&later), 1);
}

#[test]
fn a_later_chat_that_the_template_refuses_costs_only_its_breakpoint() {
    let refusal =
        "{% if messages | selectattr('role', 'eq', 'assistant') | list %}{{ raise_exception('one turn only') }}{% endif %}";
    let model = model(&format!("{refusal}{}", unusual_templates()[0]));
    let body = json!({"messages": [said("system", "Log."), said("user", "Level?")]});
    let prompt = Prompt::of(&context(&model), Api::Chat, &body).unwrap();
    let start = "null[system]|Log.[user]".len();
    assert_eq!(prompt.places, [(System, start), (PreviousTurn, start)]);
}

#[test]
fn places_move_with_the_tokens_of_images() {
    let model = Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision/qwen3_5")).unwrap();
    let prompt = |messages: &[Value]| Prompt::of(&context(&model), Api::Chat, &json!({"messages": messages})).unwrap();
    let image = json!({"type": "image_url", "image_url": {"url": "data:image/png;base64,AAAA"}});
    let shown = json!({"role": "user", "content": [{"type": "text", "text": "See "}, image]});
    let messages = [said("system", "Log."), shown.clone(), said("assistant", "A mill."), shown];
    let own = prompt(&messages);
    let later = [
        vec![messages[0].clone(), said("user", "7")],
        [&messages[..3], &[said("user", "7")]].concat(),
        [&messages[..], &answer_and_question("7")].concat(),
    ];
    for ((_, tokens), later) in own.places.iter().zip(&later) {
        assert!((*tokens..=tokens + 1).contains(&own.shared_with(&prompt(later))), "{:?}", own.places);
    }
    assert_eq!(own.places.iter().map(|(kind, _)| *kind).collect::<Vec<_>>(), [System, PreviousTurn, Question, Opening]);
}

#[test]
fn a_truncated_prompt_has_only_the_places_that_stay() {
    let model = model(DROPS_REASONING);
    let context = context(&model);
    let messages = &session()[..8];
    let whole = Prompt::of(&context, Api::Chat, &json!({"messages": messages})).unwrap();
    let keep = whole.places[2].1 + 20;
    let cut = |side| {
        let body = json!({"messages": messages, "truncate_prompt_tokens": keep, "truncation_side": side});
        Prompt::of(&context, Api::Chat, &body).unwrap().places
    };
    assert_eq!(cut("left"), []);
    assert_eq!(cut("right")[..3], whole.places[..3]);
    assert!(cut("right").iter().all(|(_, tokens)| *tokens <= keep));

    let small = model_with(DROPS_REASONING, &[]);
    let turn = |number: usize| [said("assistant", "Yes."), said("user", &format!("{number} {}", "x".repeat(300)))];
    let mut input: Vec<Value> = (0..20).flat_map(turn).skip(1).collect();
    let shortened = |input: &[Value]| {
        Prompt::of(&self::context(&small), Api::Responses, &json!({"instructions": "Log.", "input": input, "truncation": "auto"}))
            .unwrap()
    };
    let own = shortened(&input);
    *input.last_mut().unwrap() = said("user", &"y".repeat(303));
    let edited = shortened(&input);
    assert!(own.shared_with(&edited) > 1000 && own.lost_by(&edited) == 1, "{:?}", own.places);
}

/// The usage of a request whose prompt has `tokens` tokens, all marked, after the node has said how many it keeps.
fn usage(api: Api, tokens: usize, cached: u32, retained: Option<u32>) -> Value {
    let model = model("{% for m in messages %}{{ m.content }}{% endfor %}");
    let marked = |text: String, ttl| json!([{"type": "text", "text": text, "cache_control": {"type": "ephemeral", "ttl": ttl}}]);
    let question = json!([{"role": "user", "content": marked("q".repeat(tokens - 300), "5m")}]);
    let body = match api {
        Api::Messages => json!({"system": marked("s".repeat(300), "1h"), "messages": question, "max_tokens": 1}),
        _ => json!({"input": "q".repeat(tokens), "prompt_cache_retention": "24h"}),
    };
    let (generation, mut writer) = accept(&Context { block_tokens: 128, ..context(&model) }, api, &body).unwrap();
    generation.extras.retained.limit(retained.unwrap_or(u32::MAX));
    let mut transcript = Transcript::new(&model, &generation, 0);
    transcript.prefilled(cached);
    let end = transcript.end();
    let counts = end.counts;
    writer.whole(&Head { id: 7, created: 1, model: "m".into() }, vec![Answer { tokens: Vec::new(), end }], counts)["usage"].take()
}

#[test]
fn only_what_can_be_read_counts_as_written() {
    // The prompt's tokens, the cached and the retained ones, and those written for an hour and in all.
    let cases = [
        (700, 0, None, 256, 640),
        (700, 384, None, 0, 256),
        (700, 0, Some(500), 256, 384),
        (700, 0, Some(130), 128, 128),
        (700, 256, Some(0), 0, 0),
        (640, 0, None, 256, 512),
        (640, 512, None, 0, 0),
    ];
    for (tokens, cached, retained, long, all) in cases {
        let wanted = json!({
            "input_tokens": tokens as u32 - cached - all, "cache_creation_input_tokens": all, "cache_read_input_tokens": cached,
            "cache_creation": {"ephemeral_5m_input_tokens": all - long, "ephemeral_1h_input_tokens": long}, "output_tokens": 0,
        });
        assert_eq!(usage(Api::Messages, tokens, cached, retained), wanted);
        assert_eq!(usage(Api::Responses, tokens, cached, retained)["input_tokens_details"]["cache_write_tokens"], all);
    }
}

mod slow {
    use super::*;

    #[test]
    fn later_requests_resume_within_a_token_of_what_they_share() {
        let templates = [DROPS_REASONING, CHANNELS, ALTERNATING].map(String::from).into_iter().chain(unusual_templates());
        for template in templates {
            let model = model(&template);
            for kwargs in with_and_without_thinking() {
                assert_eq!(check(&context(&model), &kwargs, 1), Ok(()), "{kwargs} {template}");
            }
        }
    }

    #[test]
    fn so_they_do_with_the_templates_of_deepseek() {
        for model_type in ["deepseek_v32", "deepseek_v4"] {
            let model =
                model_of(json!({"model_type": model_type, "max_position_embeddings": 131_072}), None, &["<think>", "</think>"]);
            for kwargs in with_and_without_thinking() {
                assert_eq!(check(&context(&model), &kwargs, 1), Ok(()), "{model_type} {kwargs}");
            }
        }
    }
}
