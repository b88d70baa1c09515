//! OpenAI's fields that change the prompt, and what a response says of them.

use bytes::Bytes;
use millrace_api::adapters::{Accepted, Answer, Api, Head, stored};
use millrace_api::error::ApiError;
use millrace_api::generation::{Context, Generation};
use millrace_api::images::{self, Description};
use millrace_api::request::Rules;
use millrace_api::transcript::Transcript;
use millrace_checkpoint::Checkpoint;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

use crate::model_with;

const CONTEXT: usize = 4096;

/// A model whose template shows an assistant's reasoning under this Jinja condition. A character is a token.
fn model(shows_reasoning: &str) -> Checkpoint {
    let template = "{# <tool_call> <think> #}{{ tools | tojson }}{% for m in messages %}[{{ m.role }}]\
        {% if CONDITION %}{{ m.reasoning_content }}{% endif %}{{ m.content }}\
        {% for c in m.tool_calls %}|{{ c.function | tojson }}{% endfor %}{% endfor %}[assistant]";
    model_with(&template.replace("CONDITION", shows_reasoning), &[])
}

fn vision_folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/vision").join(name)
}

fn vision_model(name: &str) -> Checkpoint {
    Checkpoint::open(&vision_folder(name)).unwrap()
}

/// A Qwen3-VL with a context of 32,768 tokens that does not scale images down. A token has 8 × 8 pixels.
fn model_for_large_images() -> Checkpoint {
    let directory = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(vision_folder("qwen3_vl")).unwrap().map(Result::unwrap) {
        std::fs::copy(file.path(), directory.path().join(file.file_name())).unwrap();
    }
    let set = |name: &str, pointer: &str, number: u64| {
        let path = directory.path().join(name);
        let mut json: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        *json.pointer_mut(pointer).unwrap() = number.into();
        std::fs::write(path, json.to_string()).unwrap();
    };
    set("config.json", "/text_config/max_position_embeddings", 32_768);
    set("processor_config.json", "/image_processor/size/longest_edge", 1 << 20);
    let model = Checkpoint::open(directory.path()).unwrap();
    assert!(model.vision().unwrap().is_some());
    model
}

/// Every image in `body` counts as a file of 1,000 × 1,000 pixels, whose digest repeats its index.
fn accept(model: &Checkpoint, api: Api, body: &Value) -> Result<Accepted, ApiError> {
    let mut body = body.as_object().unwrap().clone();
    let mut described = Vec::new();
    for (index, image) in images::take(api, &mut body, images::IMAGES_MAX)?.into_iter().enumerate() {
        described.push(Description::new(image.place, ([index as u8; 32], &[]), [1000, 1000]));
    }
    images::describe(&mut body, &described);
    let rules = Rules { checkpoint: model, model: "m", answer_max: 0, tokens_max: 1 << 20 };
    api.accept(&Context::from(rules), &body)
}

fn generation(model: &Checkpoint, api: Api, body: &Value) -> Generation {
    accept(model, api, body).unwrap().0
}

fn prompt(model: &Checkpoint, api: Api, body: &Value) -> String {
    model.text.as_ref().unwrap().decode(&generation(model, api, body).prompts[0], false).unwrap()
}

fn head() -> Head {
    Head { id: 7, created: 1, model: "m".into() }
}

fn user(text: &str) -> Value {
    json!({"role": "user", "content": text})
}

/// A request with `truncation: "auto"` whose whole prompt has 50 tokens for each message, and 13 more.
fn conversation(messages: usize, output_tokens: Option<usize>) -> Value {
    let input: Vec<Value> = (0..messages).map(|number| user(&format!("#{number:043}"))).collect();
    json!({"input": input, "truncation": "auto", "max_output_tokens": output_tokens})
}

#[test]
fn truncation_cuts_only_what_does_not_fit_beside_a_stated_limit() {
    let model = model("true");
    let tokens = |messages, limit| generation(&model, Api::Responses, &conversation(messages, limit)).prompts[0].len();
    let whole = tokens(1, None) + 80 * 50;
    assert!((CONTEXT - 50..CONTEXT).contains(&whole), "{whole}");
    // No cut makes room for the last two limits.
    for limit in [None, Some(1), Some(CONTEXT - whole), Some(CONTEXT - 10), Some(32_000)] {
        assert_eq!(tokens(81, limit), whole, "{limit:?}");
    }
    for limit in [CONTEXT - whole + 1, 500, 2000, 3500] {
        let cut = generation(&model, Api::Responses, &conversation(81, Some(limit)));
        let kept = cut.prompts[0].len();
        assert!((CONTEXT / 2..=CONTEXT - limit.min(CONTEXT / 4)).contains(&kept), "{limit}: {kept}");
        assert_eq!(cut.sampling.max_new as usize, limit.min(CONTEXT - kept));
    }
    for messages in [82, 100, 500, 5000] {
        for limit in [None, Some(32_000)] {
            let kept = tokens(messages, limit);
            assert!((CONTEXT * 2 / 3..=CONTEXT * 15 / 16).contains(&kept), "{messages}: {kept}");
        }
    }
    let huge = json!({"input": [user("Hi"), user(&"x".repeat(CONTEXT))], "truncation": "auto"});
    assert_eq!(accept(&model, Api::Responses, &huge).err().unwrap().code, "context_length_exceeded");
}

#[test]
fn truncation_keeps_at_least_what_release_0_4_0_kept() {
    let model = model("true");
    let tokens = |messages, limit| generation(&model, Api::Responses, &conversation(messages, limit)).prompts[0].len();
    let frame_tokens = tokens(1, None) - 50;
    // That release dropped a quarter of the context at a time, counted in the messages' JSON.
    let message_bytes = json!({"role": "user", "content": [{"type": "text", "text": "x".repeat(44)}]}).to_string().len();
    for messages in [56, 61, 62, 70, 81, 82, 97, 130] {
        for limit in [1, 300, 1024, 1025, 2048, 3700, 4096] {
            let kept_after = |steps: usize| frame_tokens + 50 * (messages - (steps * CONTEXT / 4).div_ceil(message_bytes));
            let released = (0..messages).map(kept_after).find(|kept| kept + limit.min(CONTEXT / 4) <= CONTEXT).unwrap();
            let kept = tokens(messages, Some(limit));
            assert!(kept >= released, "{messages} messages, a limit of {limit}: {kept} < {released}");
        }
    }
}

#[test]
fn a_setting_that_is_not_implemented_is_refused_only_where_it_has_an_effect() {
    let model = model("true");
    let compaction = |threshold: Option<u32>| json!([{"type": "compaction", "compact_threshold": threshold}]);
    let plain = prompt(&model, Api::Responses, &json!({"input": "Hi"}));
    for (name, value) in [
        ("context_management", compaction(None)),
        ("context_management", compaction(Some(1000))),
        ("personality", json!("none")),
        ("image", json!({"context_compression": "enabled"})),
    ] {
        assert_eq!(prompt(&model, Api::Responses, &json!({"input": "Hi", name: value})), plain, "{name}");
    }
    let refused = |api, body: Value| accept(&model, api, &body).err().map(|error| error.code);
    for (name, value) in [
        ("context_management", json!([{"type": "summary"}])),
        ("personality", json!("friendly")),
        ("reasoning", json!({"mode": "pro"})),
    ] {
        assert_eq!(refused(Api::Responses, json!({"input": "Hi", name: value})), Some("unsupported_parameter"), "{name}");
    }
    for threshold in [None, Some(1000)] {
        let long = json!({"input": "x".repeat(CONTEXT), "context_management": compaction(threshold)});
        assert_eq!(refused(Api::Responses, long), Some("context_length_exceeded"));
    }
    for (choice, code) in [("none", None), ("auto", Some("unsupported_parameter"))] {
        let tools = json!([{"type": "function", "name": "level", "allowed_callers": ["programmatic"]}]);
        assert_eq!(refused(Api::Responses, json!({"input": "Hi", "tools": tools, "tool_choice": choice})), code);
        let tools = json!([{"type": "function", "function": {"name": "level"}}]);
        let chat = json!({"messages": [user("Hi")], "tools": tools, "tool_choice": choice, "function_call": "none"});
        assert_eq!(refused(Api::Chat, chat), code);
    }
    let input = json!([{"role": "user", "content": [{"type": "input_image", "image_url": "AQ=="}]}]);
    let body = json!({"input": input, "image": {"context_compression": "enabled"}});
    assert!(accept(&vision_model("qwen3_vl"), Api::Responses, &body).err().unwrap().message.contains("context_compression"));
}

#[test]
fn a_stored_search_keeps_its_results() {
    let model = model("true");
    let search = json!({"type": "web_search_call", "results": [{"type": "text_result", "snippet": "3 m"}]});
    let request = stored::Request::read(json!({"input": "Go on."}).as_object().unwrap().clone()).unwrap().unwrap();
    let mut body = Vec::new();
    request.body(&[user("Hi"), search.clone()].map(|item| Bytes::from(item.to_string())), &mut body);

    let sent_anew = prompt(&model, Api::Responses, &json!({"input": [user("Hi"), search, user("Go on.")]}));
    assert_eq!(prompt(&model, Api::Responses, &serde_json::from_slice(&body).unwrap()), sent_anew);
    assert_ne!(prompt(&model, Api::Responses, &json!({"input": [user("Hi"), user("Go on.")]})), sent_anew);
}

#[test]
fn an_item_that_release_0_4_0_stored_goes_on_without_the_fields_that_it_ignored() {
    let model = model("true");
    let function = json!({"type": "function", "name": "level"});
    let added =
        json!({"type": "additional_tools", "tools": [function, {"type": "namespace", "name": "mill", "tools": [function]}]});
    let call = json!({"type": "function_call", "call_id": "1", "name": "level", "arguments": r#"{"results":1}"#});
    for (plain, place, name, value) in [
        (&call, "", "caller", json!({"type": "program"})),
        (&added, "/tools/0", "allowed_callers", json!(["programmatic"])),
        (&added, "/tools/1/tools/0", "allowed_callers", json!([])),
        (&added, "/tools/0", "async", json!("no")),
    ] {
        let mut item = plain.clone();
        item.pointer_mut(place).unwrap()[name] = value;
        let first = Bytes::from(user("Hi").to_string());
        let line = Bytes::from(item.to_string());
        let whole = |history: &[Bytes], input: Value| {
            let mut request = stored::Request::read(json!({"input": input}).as_object().unwrap().clone()).unwrap().unwrap();
            for reference in request.items.iter_mut().filter(|item| item.reference.is_some()) {
                reference.json = line.clone();
            }
            let mut body = Vec::new();
            request.body(history, &mut body);
            serde_json::from_slice::<Value>(&body).unwrap()
        };
        let want = prompt(&model, Api::Responses, &json!({"input": [user("Hi"), plain, user("Go on.")]}));
        assert_eq!(prompt(&model, Api::Responses, &whole(&[first.clone(), line.clone()], json!("Go on."))), want);
        assert_eq!(prompt(&model, Api::Responses, &whole(&[], json!([user("Hi"), {"id": "a"}, user("Go on.")]))), want);
        let sent_anew = accept(&model, Api::Responses, &whole(&[first], json!([item, user("Go on.")])));
        assert!(sent_anew.err().unwrap().message.contains(name), "{name}");
    }
}

#[test]
fn truncation_does_not_count_reasoning_that_the_template_leaves_out() {
    let mut input = Vec::new();
    for _ in 0..45 {
        input.push(json!({"type": "reasoning", "content": [{"type": "reasoning_text", "text": "r".repeat(1000)}]}));
        input.push(json!({"role": "assistant", "content": "a".repeat(39)}));
        input.push(user(&"q".repeat(44)));
    }
    let kept = prompt(&model("false"), Api::Responses, &json!({"input": input, "truncation": "auto"})).len();
    assert!((CONTEXT * 2 / 3..CONTEXT).contains(&kept), "{kept}");
}

#[test]
fn truncation_drops_screenshots_with_their_messages_and_keeps_the_task() {
    let model = vision_model("qwen3_vl");
    let image = json!({"type": "input_image", "image_url": "AQ=="});
    let mut input = vec![json!({"role": "user", "content": [image, {"type": "input_text", "text": "Match this."}]})];
    let mut oldest_screenshots = Vec::new();
    for turn in 1..=60_u8 {
        input.push(json!({"type": "function_call", "call_id": turn.to_string(), "name": "look", "arguments": "{}"}));
        input.push(json!({"type": "function_call_output", "call_id": turn.to_string(), "output": [image]}));
        let cut = generation(&model, Api::Responses, &json!({"input": input, "truncation": "auto"}));
        let images = &cut.extras.options.images.images;
        let kept: Vec<u8> = images.iter().map(|image| image.file[0]).collect();
        assert_eq!(kept, [0].into_iter().chain(kept[1]..=turn).collect::<Vec<_>>());
        let image_token = model.vision().unwrap().unwrap().token;
        assert!(images.iter().all(|image| cut.prompts[0][image.spans[0] as usize] == image_token));
        match accept(&model, Api::Responses, &json!({"input": input})) {
            Ok((whole, _)) => assert_eq!(cut.prompts, whole.prompts),
            Err(_) => assert!(cut.prompts[0].len() > CONTEXT / 2, "{}", cut.prompts[0].len()),
        }
        oldest_screenshots.push(kept[1]);
    }
    oldest_screenshots.dedup();
    assert!((2..12).contains(&oldest_screenshots.len()), "{oldest_screenshots:?}");
}

#[test]
fn truncation_serves_a_history_whose_images_alone_are_far_beyond_the_context() {
    let model = model_for_large_images();
    let mut input = vec![json!({"role": "user", "content": [{"type": "input_image", "image_url": "AQ=="}]}); 100];
    input.push(user("And now?"));
    let body = json!({"input": input, "truncation": "auto"});
    let images = generation(&model, Api::Responses, &body).extras.options.images.images;
    assert_eq!(images.last().unwrap().file[0], 99);

    input.insert(100, user(&"x ".repeat(40_000)));
    let body = json!({"input": input, "truncation": "auto"});
    assert_eq!(prompt(&model, Api::Responses, &body), prompt(&model, Api::Responses, &json!({"input": "And now?"})));
}

#[test]
fn an_image_with_low_detail_is_one_tile() {
    let model = vision_model("idefics3");
    let tiles = |api, body: Value| generation(&model, api, &body).extras.options.images.images[0].spans.len();
    for detail in ["low", "high", "auto"] {
        let part = json!({"type": "image_url", "image_url": {"url": "AQ==", "detail": detail}});
        assert_eq!(tiles(Api::Chat, json!({"messages": [{"role": "user", "content": [part]}]})) == 1, detail == "low");
        let part = json!({"type": "input_image", "image_url": "AQ==", "detail": detail});
        assert_eq!(tiles(Api::Responses, json!({"input": [{"role": "user", "content": [part]}]})) == 1, detail == "low");
    }
}

#[test]
fn an_image_with_low_detail_has_at_most_512_by_512_pixels() {
    let model = model_for_large_images();
    for (detail, side) in [("low", 512), ("high", 1000)] {
        let part = json!({"type": "input_image", "image_url": "AQ==", "detail": detail});
        let body = json!({"input": [{"role": "user", "content": [part]}]});
        assert_eq!(generation(&model, Api::Responses, &body).extras.options.images.images[0].geometry.resizes, [[side; 2]]);
    }
}

#[test]
fn a_response_reports_the_reasoning_context_that_its_prompt_has() {
    let thought = json!({"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm."}]});
    let input = json!([user("Level?"), thought, {"role": "assistant", "content": "3"}, user("Flow?")]);
    let no_tools = json!([]);
    let tools = json!([{"type": "function", "name": "level"}]);
    // Whether reasoning is kept with no mode, auto, current_turn and all_turns.
    let templates = [
        ("false", &no_tools, [false, false, false, false]),
        ("true", &no_tools, [true, true, false, true]),
        ("clear_thinking is false", &no_tools, [false, false, false, true]),
        ("clear_thinking is not true", &no_tools, [true, true, false, true]),
        ("tools", &no_tools, [false, false, false, false]),
        ("tools", &tools, [true, true, false, true]),
    ];
    for (condition, tools, kept) in templates {
        let model = model(condition);
        for (asked, is_kept) in [None, Some("auto"), Some("current_turn"), Some("all_turns")].into_iter().zip(kept) {
            let body = json!({"input": input, "tools": tools, "reasoning": {"context": asked}});
            assert_eq!(prompt(&model, Api::Responses, &body).contains("Hm."), is_kept, "{condition}, {asked:?}");
            let (generation, mut writer) = accept(&model, Api::Responses, &body).unwrap();
            let end = Transcript::new(&model, &generation, 0).end();
            let counts = end.counts;
            let response = writer.whole(&head(), vec![Answer { tokens: Vec::new(), end }], counts);
            assert_eq!(
                response["reasoning"]["context"],
                if is_kept { "all_turns" } else { "current_turn" },
                "{condition}, {asked:?}"
            );
        }
    }
}

#[test]
fn verbosity_and_the_description_of_a_format_end_the_system_prompt() {
    let model = model("true");
    let schema = json!({"type": "json_schema", "description": "A gauge.", "schema": {"type": "object"}});
    let want = "[system]Rules.\nKeep your answers concise.\nThe format of your answer: A gauge.[user]Level?[assistant]";
    let messages = json!([{"role": "system", "content": "Rules."}, user("Level?")]);
    let chat = json!({"messages": messages, "verbosity": "low", "response_format": {"type": "json_schema", "json_schema": schema}});
    assert!(prompt(&model, Api::Chat, &chat).ends_with(want));
    let responses = json!({"instructions": "Rules.", "input": "Level?", "text": {"verbosity": "low", "format": schema}});
    assert!(prompt(&model, Api::Responses, &responses).ends_with(want));

    let with = |verbosity: &str| json!({"messages": [user("Level?")], "verbosity": verbosity});
    assert!(prompt(&model, Api::Chat, &with("high")).contains("[system]Give thorough, detailed answers.[user]"));
    assert!(!prompt(&model, Api::Chat, &with("medium")).contains("[system]"));
    assert_eq!(accept(&model, Api::Chat, &with("loud")).err().unwrap().param.unwrap(), "verbosity");
}

#[test]
fn a_deferred_tool_is_shown_where_the_clients_search_finds_it() {
    let model = model("true");
    let grind =
        json!({"type": "function", "name": "grind", "defer_loading": true, "async": true, "output_schema": {"title": "Flour"}});
    let mill = json!({"type": "namespace", "name": "mill", "description": "Mills.", "tools": [grind, {"type": "function", "name": "sift"}]});
    let mut body = json!({"input": [user("Go.")], "tools": [mill, {"type": "tool_search", "execution": "client"}]});
    let first = prompt(&model, Api::Responses, &body);
    assert!(first.contains("mill__sift") && first.contains("Mills.") && !first.contains("grind"), "{first}");

    body["input"] = json!([
        user("Go."),
        {"type": "tool_search_call", "call_id": "1", "arguments": {}},
        {"type": "tool_search_output", "call_id": "1", "tools": [mill]},
    ]);
    let second = prompt(&model, Api::Responses, &body);
    let added = second.strip_prefix(&first).unwrap();
    assert!(["mill__grind", "Flour", "may arrive later"].iter().all(|text| added.contains(text)), "{added}");

    let hosted_search = json!({"input": "Go.", "tools": [mill, {"type": "tool_search"}]});
    assert!(prompt(&model, Api::Responses, &hosted_search).contains("mill__grind"));
}

#[test]
fn running_usage_has_the_cached_tokens_of_each_prompts_first_sample() {
    let model = model("true");
    let options = json!({"include_usage": true, "continuous_usage_stats": true});
    let text = "x".repeat(200);
    let chat = json!({"messages": [user(&text)], "n": 3, "stream": true, "stream_options": options});
    let completions = json!({"prompt": [text, text], "n": 3, "stream": true, "stream_options": options});
    // Each choice's own hit, and what its chunks report.
    let cases = [
        (Api::Chat, chat, vec![(0, 0), (192, 0), (192, 0)]),
        (Api::Completions, completions, vec![(0, 0), (192, 0), (192, 0), (64, 64), (192, 64), (0, 64)]),
    ];
    for (api, body, choices) in cases {
        let (generation, mut writer) = accept(&model, api, &body).unwrap();
        for (index, (hit, reported)) in choices.into_iter().enumerate() {
            let mut transcript = Transcript::new(&model, &generation, index);
            transcript.prefilled(hit);
            let mut events = writer.token(&head(), index, transcript.token(70, Default::default()));
            events.extend(writer.end(&head(), index, transcript.end()));
            assert_eq!(events.len(), 2);
            for event in events {
                let chunk: Value = serde_json::from_str(event.0.strip_prefix("data: ").unwrap()).unwrap();
                assert_eq!(chunk["usage"]["prompt_tokens_details"]["cached_tokens"], reported, "{api:?} {index}");
            }
        }
    }
}

#[test]
fn a_start_token_beyond_the_vocabulary_is_refused_with_and_without_truncation() {
    let directory = tempfile::tempdir().unwrap();
    let mut config = crate::llama();
    config["vocab_size"] = 2.into();
    let tokenizer = json!({
        "version": "1.0", "model": {"type": "BPE", "vocab": {"a": 0, "b": 1, "<s>": 2}, "merges": []},
        "post_processor": {
            "type": "TemplateProcessing", "pair": [],
            "single": [{"SpecialToken": {"id": "<s>", "type_id": 0}}, {"Sequence": {"id": "A", "type_id": 0}}],
            "special_tokens": {"<s>": {"id": "<s>", "ids": [2], "tokens": ["<s>"]}},
        },
    });
    std::fs::write(directory.path().join("config.json"), config.to_string()).unwrap();
    std::fs::write(directory.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
    let model = Checkpoint::open_weights_optional(directory.path()).unwrap();
    let whole = accept(&model, Api::Completions, &json!({"prompt": "abab"})).err().unwrap();
    assert!(whole.status == 400 && whole.message.contains("token id 2"), "{}", whole.message);
    let mut body = json!({"prompt": "abab", "truncate_prompt_tokens": 3});
    assert_eq!(accept(&model, Api::Completions, &body).err(), Some(whole));
    body["add_special_tokens"] = false.into();
    assert_eq!(generation(&model, Api::Completions, &body).prompts, [[1, 0, 1]]);
}
