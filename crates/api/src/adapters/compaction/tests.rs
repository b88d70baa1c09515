//! What the model sees before and after a compaction.

use super::*;

fn object(value: Value) -> Object {
    serde_json::from_value(value).unwrap()
}

fn user(text: &str) -> Value {
    json!({"role": "user", "content": text})
}

#[test]
fn a_response_that_is_sent_back_gives_the_prompt_that_it_was_written_from() {
    let system = json!({"role": "system", "content": "Be brief."});
    let history = [system.clone(), user("long"), json!({"role": "assistant", "content": "yes"}), user("Why?")];
    let management = json!([{"type": "compaction", "compact_threshold": 1000}]);
    let mut body = object(json!({"input": history, "context_management": management, "stream": true}));
    let policy = read(Api::Responses, &mut body).unwrap().unwrap();

    assert_eq!(policy.summary_request(Api::Responses, &body, (999, 8000)).unwrap(), None);
    let request = policy.summary_request(Api::Responses, &body, (1000, 8000)).unwrap().unwrap();
    assert_eq!(request["input"].as_array().unwrap()[..4], history);
    assert_eq!((request.get("stream"), &request["max_output_tokens"]), (None, &json!(2000)));

    let response = json!({"output": [{"content": [{"type": "output_text", "text": " Short. "}]}]});
    let compaction = policy.apply(Api::Responses, &mut body, &response).unwrap();
    let text = format!("{PREAMBLE}\n\nShort.\n\nThe user's last message, which is not answered yet:\nWhy?");
    assert_eq!(body["input"], json!([system, {"role": "user", "content": [{"type": "text", "text": text}]}]));

    let item = json!({"type": "compaction", "encrypted_content": compaction.content});
    for earlier in [&history[..], &[]] {
        let mut next = object(json!({"input": ([earlier, std::slice::from_ref(&item)].concat())}));
        assert!(read(Api::Responses, &mut next).unwrap().is_none());
        assert_eq!(next["input"], body["input"]);
    }
}

#[test]
fn another_servers_summary_hides_nothing() {
    let mut body = object(json!({"input": [user("a"), {"type": "compaction", "encrypted_content": "gAAAA"}, user("b")]}));
    read(Api::Responses, &mut body).unwrap();
    assert_eq!([&body["input"][0], &body["input"][1]["role"], &body["input"][2]], [&user("a"), &json!("developer"), &user("b")]);
}

#[test]
fn a_block_replaces_the_messages_before_it_and_keeps_their_tools() {
    let loaded = json!({"type": "tool_reference", "tool_name": "level"});
    let result = json!({"role": "user", "content": [{"type": "tool_result", "content": [loaded]}]});
    let answer = |blocks: Value| json!({"role": "assistant", "content": blocks});
    let (block, text) = (json!({"type": "compaction", "content": "Short."}), json!({"type": "text", "text": "b"}));
    let after = |messages: Value| {
        let mut body = object(json!({"messages": messages}));
        read(Api::Messages, &mut body).unwrap();
        body["messages"].take()
    };

    let summary = json!({"role": "user", "content": [summary_part("Short."), loaded]});
    assert_eq!(after(json!([result, answer(json!([block, text]))])), json!([summary, answer(json!([text]))]));
    assert_eq!(
        after(json!([answer(json!([block])), user("b")])),
        json!([{"role": "user", "content": [summary_part("Short."), text]}])
    );
    let failed = json!({"type": "compaction", "content": null});
    assert_eq!(after(json!([user("a"), answer(json!([failed, text]))])), json!([user("a"), answer(json!([text]))]));
}

#[test]
fn a_threshold_beyond_the_context_becomes_three_quarters_of_it() {
    let mut body = object(json!({"messages": [user("a")], "context_management": {"edits": [{"type": "compact_20260112"}]}}));
    let policy = read(Api::Messages, &mut body).unwrap().unwrap();
    let is_due = |tokens| policy.summary_request(Api::Messages, &body, (tokens, 8000)).unwrap().is_some();
    assert_eq!([5999, 6000, 7900].map(is_due), [false, true, false]);
}
