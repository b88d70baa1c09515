//! The history that is prefilled after a long chat is that of the real next question, whether or not an excerpt decides.

use std::cell::RefCell;

use millrace_api::adapters::Api;
use millrace_api::chat::Delta;
use millrace_api::generation::Context;
use millrace_api::pause::{self, Answer, Asked};
use millrace_api::request::Rules;
use serde_json::{Value, json};

use crate::model_with;

const TURNS: usize = 71;

/// `extra` is written in each message.
fn template(extra: &str) -> String {
    format!("{{% for m in messages %}}[{{{{ m.role[0] }}}}]{extra}{{{{ m.content }}}}{{% endfor %}}[a]")
}

/// Asserts that every prompt which is predicted is the real next one, and gives their number: 2 if an excerpt gave the first.
fn judged_prompts(template: &str, api: Api, mut body: Value) -> usize {
    let model = model_with(template, &[]);
    let context: Context = Rules { checkpoint: &model, model: "m", answer_max: 0, tokens_max: 1 << 20 }.into();
    let tokens = |body: &Value| api.accept(&context, body.as_object().unwrap()).unwrap().0.prompts.remove(0);
    let field = if api == Api::Responses { "input" } else { "messages" };
    let roles = ["user", "assistant"];
    body[field] = (0..TURNS).map(|index| json!({"role": roles[index % 2], "content": index.to_string()})).collect();
    body["max_tokens"] = 8.into();
    body["model"] = "m".into();
    let mut next = body.clone();
    let added = [json!({"role": "assistant", "content": "Yes"}), json!({"role": "user", "content": "Why?"})];
    next[field].as_array_mut().unwrap().extend(added);
    let next = tokens(&next);

    let mut answer = Answer::default();
    answer.extend(&[Delta::Content("Yes".into())]);
    let asked = Asked { api, context: &context, prompt: &tokens(&body), keeps_states: false };
    let excerpt =
        pause::Excerpt::of(api, body.as_object_mut().unwrap()).map(|excerpt| serde_json::from_slice(excerpt.json()).unwrap());
    let judged = RefCell::new(Vec::from_iter(excerpt.and_then(|excerpt| pause::grown_prompt(asked, excerpt, &answer))));
    let is_wanted = |prompt: &[u32]| {
        judged.borrow_mut().push(prompt.to_vec());
        true
    };
    let history = pause::history(asked, || body.as_object().cloned(), &answer, is_wanted).unwrap();
    assert_eq!(history.tokens, next[..next.len() - "Why?[a]".len()]);
    assert!(pause::history(asked, || body.as_object().cloned(), &answer, |_| false).is_none());
    let judged = judged.into_inner();
    assert!(judged.iter().all(|prompt| *prompt == next));
    judged.len()
}

#[test]
fn an_excerpt_gives_the_next_prompt_of_a_chat_that_only_grows() {
    for api in [Api::Chat, Api::Messages, Api::Responses] {
        assert_eq!(judged_prompts(&template(""), api, json!({})), 2);
    }
}

#[test]
fn no_excerpt_stands_for_a_chat_that_is_rewritten_numbered_or_truncated() {
    for extra in ["{{ 'tools' if loop.last }}", "{{ loop.index }}:", "{{ loop.length if loop.first }}"] {
        assert_eq!(judged_prompts(&template(extra), Api::Chat, json!({})), 1, "{extra}");
    }
    assert_eq!(judged_prompts(&template(""), Api::Responses, json!({"truncation": "auto"})), 1);
}
