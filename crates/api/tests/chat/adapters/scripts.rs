//! Text whose characters take several tokens.

use millrace_api::adapters::tokenize;
use millrace_types::message::{Logprobs, Scores};

use super::*;
use crate::DEMO;

/// The choice that repeats and scores `body`'s prompt. Every token has -7, and the first of `磨` is the likeliest, with -2.
fn echo(model: &Checkpoint, mut body: Value) -> Value {
    (body["echo"], body["max_tokens"], body["logprobs"]) = (true.into(), 0.into(), 1.into());
    let (generation, mut writer) = accept(model, Api::Completions, &body);
    let fragment = model.text.as_ref().unwrap().encode_bare("磨").unwrap()[0];
    let logprobs = Logprobs { logprob: -7.0, top: vec![(fragment, -2.0)], ..Logprobs::default() };
    let scores = Scores { prompt: vec![logprobs; generation.prompts[0].len() - 1], ..Scores::default() };
    let mut transcript = Transcript::new(model, &generation, 0);
    let (tokens, end) = (vec![transcript.token(fragment, scores)], transcript.end());
    let (head, counts) = (Head { id: 7, created: 1, model: "m".into() }, end.counts);
    writer.whole(&head, vec![Answer { tokens, end }], counts)["choices"][0].take()
}

#[test]
fn echo_counts_characters_and_a_fragment_keeps_its_own_log_probability() {
    let choice = echo(&DEMO, json!({"prompt": "磨坊 mill"}));
    let (logprobs, offsets) = (&choice["logprobs"], choice["logprobs"]["text_offset"].as_array().unwrap());
    assert!(offsets.len() > 3 && offsets[1] == 0 && offsets[offsets.len() - 2] == 1 && offsets[offsets.len() - 1] == 2, "{choice}");
    assert_eq!((&logprobs["tokens"][2], &logprobs["top_logprobs"][2]["\u{fffd}"]), (&json!("\u{fffd}"), &json!(-7.0)));
}

#[test]
fn echo_leaves_out_the_tokens_that_the_tokenizer_adds() {
    let model = crate::model_with_settings(
        &["<s>"],
        &json!({"bos_token": "<s>", "add_bos_token": true, "tokenizer_class": "LlamaTokenizer"}),
    );
    for (keep, text, offsets) in [(Value::Null, "mill", json!([0, 0, 1, 2, 3])), (json!(3), "ll", json!([0, 0, 1]))] {
        let choice = echo(&model, json!({"prompt": "mill", "truncate_prompt_tokens": keep}));
        assert_eq!((&choice["text"], &choice["logprobs"]["text_offset"]), (&json!(text), &offsets));
    }
    assert_eq!(millrace_api::adapters::tokenizer_info(&model).unwrap()["tokenizer_class"], "LlamaTokenizer");
}

#[test]
fn tokenize_gives_the_vocabularys_pieces() {
    let context = Rules { checkpoint: &DEMO, model: "m", answer_max: 0, tokens_max: 1 << 20 }.into();
    let answer = tokenize(&context, json!({"prompt": "It is 磨", "return_token_strs": true}).as_object().unwrap()).unwrap();
    assert!(answer["token_strs"][1] == "Ġis" && !answer.to_string().contains('\u{fffd}'), "{answer}");
}

#[test]
fn a_reference_may_have_any_character_encoded_or_not() {
    let model = model();
    for (name, reference) in [("起点", "起点"), ("起点", "%E8%B5%B7%E7%82%B9"), ("a b", "a b"), ("50%", "50%"), ("a<b>", "a<b>")]
    {
        let schema = json!({"type": "object", "properties": {name: {"enum": ["北京"]}, "终点": {"$ref": format!("#/properties/{reference}")}}});
        let question = json!([{"role": "user", "content": "?"}]);
        let format = json!({"messages": question, "response_format": {"type": "json_schema", "json_schema": {"name": "s", "schema": schema}}});
        for body in [format, json!({"messages": question, "tools": [tool("go", schema)], "tool_choice": "required"})] {
            let grammar = accept(&model, Api::Chat, &body).0.extras.options.logits.grammar.unwrap();
            model.grammars().unwrap().compile(&grammar).unwrap_or_else(|error| panic!("{reference}: {error}"));
        }
    }
}

#[test]
fn a_refusal_is_the_text_of_a_message_without_another() {
    for content in [Value::Null, json!(""), json!([])] {
        let (question, refusal) =
            (json!({"role": "user", "content": "?"}), json!({"role": "assistant", "content": content, "refusal": "不"}));
        assert!(prompt(Api::Chat, &json!({"messages": [question, refusal, question]})).contains("|不[user]"));
    }
}
