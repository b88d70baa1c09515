//! A grammar tells a node where it is optional, and which strict tool to name if it fails.

use millrace_api::chat::{Chat, Constraint, Overrides, ToolChoice};
use millrace_api::error::ApiError;
use millrace_checkpoint::{Checkpoint, GrammarSubject, Matcher};
use millrace_control::types::FailureKind;
use serde_json::json;

use super::super::formats::{FORMATS, format, save, shell, tools};
use crate::{question, tool};

/// `shell` is not strict, and `save` is.
fn mixed() -> Chat {
    let tools = vec![tools(false).remove(0), tools(true).remove(1)];
    Chat { tools, tool_choice: ToolChoice::Required, ..question() }
}

fn start(model: &Checkpoint, chat: &Chat) -> Matcher {
    let plan = chat.plan(model.text.as_ref().unwrap(), Overrides::default()).unwrap();
    model.grammars().unwrap().compile(&plan.grammar.unwrap()).unwrap()
}

/// Takes `text` without masks, as a node does that takes over a request. Returns whether the grammar allows it.
fn replay(model: &Checkpoint, matcher: &mut Matcher, text: &str) -> bool {
    let tokens = model.text.as_ref().unwrap().encode_bare(text).unwrap();
    tokens.into_iter().all(|token| matcher.advance(token).is_ok())
}

#[test]
fn before_a_call_only_a_grammar_that_promises_nothing_is_optional() {
    let model = format("hermes").model(false);
    let lenient = Chat { tools: tools(false), ..mixed() };
    let structured = Chat { constraint: Some((Constraint::JsonObject, "response_format")), tools: tools(false), ..question() };
    let subjects = [lenient, mixed(), structured].map(|chat| start(&model, &chat).subject().clone());
    assert_eq!(subjects, [GrammarSubject::Optional, GrammarSubject::Calls, GrammarSubject::Answer]);
}

#[test]
fn within_a_call_its_tool_is_the_subject_in_every_format() {
    let strict = GrammarSubject::StrictTool("save".into());
    for format in &FORMATS {
        let model = format.model(true);
        let first = start(&model, &mixed());
        let mut cases = vec![(vec![shell("HERE")], &GrammarSubject::Optional), (vec![save("HERE", true)], &strict)];
        if format.name != "openai" {
            cases.push((vec![shell("ls"), save("a", true), shell("HERE")], &GrammarSubject::Optional));
            cases.push((vec![save("a", true), shell("ls"), save("HERE", true)], &strict));
        }

        for (calls, subject) in cases {
            let text = format.write(&calls);
            let mut matcher = first.fork();
            assert!(replay(&model, &mut matcher, text.split_once("HERE").unwrap().0), "{text}");
            assert_eq!(matcher.subject(), subject, "{text}");
        }
    }
}

#[test]
fn a_replay_may_break_the_grammar_only_after_an_optional_call() {
    let hermes = format("hermes");
    let model = hermes.model(true);
    let invalid = ("save".to_owned(), json!({"text": 1}));
    for (first, subject) in [(shell("ls"), GrammarSubject::Optional), (save("a", true), GrammarSubject::StrictTool("save".into()))]
    {
        let mut matcher = start(&model, &mixed());
        assert!(!replay(&model, &mut matcher, &hermes.write(&[first, invalid.clone()])));
        assert_eq!(*matcher.subject(), subject);
    }
}

#[test]
fn a_long_bounded_string_can_be_replayed() {
    let tagged = format("qwen3_coder");
    let model = tagged.model(false);
    let shell_tool = tool("shell", json!({"properties": {"cmd": {"type": "string", "maxLength": 16_000}}}));
    let mut matcher = start(&model, &Chat { tools: vec![shell_tool], ..mixed() });
    matcher.allowed().unwrap();
    assert!(replay(&model, &mut matcher, &tagged.write(&[shell(&"ls; ".repeat(3000))])));
}

#[test]
fn the_error_of_a_call_names_its_tool_and_no_structured_output() {
    let error = |subject: GrammarSubject| {
        let error = ApiError::failed(FailureKind::Rejected, &format!("structured output: {}", subject.blame("why")));
        (error.status.as_u16(), error.param, error.message)
    };
    let of_tools = |message: &str| (400, Some("tools".into()), message.to_owned());
    assert_eq!(error(GrammarSubject::StrictTool("save".into())), of_tools("strict tool `save` cannot be enforced: why"));
    assert_eq!(error(GrammarSubject::Calls), of_tools("the tool calls cannot be enforced: why"));
    assert_eq!(error(GrammarSubject::Answer), (400, None, "structured output: why".into()));
}
