//! A cache miss as JSON, with a sentence that every client can show.

use std::time::Instant;

use millrace_control::history::{Cause, Change, Miss, Part};
use millrace_core::ids::NodeId;
use millrace_core::message::Tier;
use millrace_net::telemetry::trace::unix_ms;
use serde_json::{Value, json};

type Name<'a> = &'a dyn Fn(NodeId) -> String;

pub(crate) fn view(miss: &Miss, name: Name) -> Value {
    let mut causes: Vec<_> = Cause::ALL.into_iter().zip(miss.tokens).filter(|(_, tokens)| *tokens > 0).collect();
    causes.sort_by_key(|(cause, _)| *cause != miss.cause());
    let sentences: Vec<String> = causes.iter().map(|(cause, tokens)| sentence(miss, *cause, *tokens, name)).collect();
    let changed = miss.change.map(|change| {
        let message = if let Part::Message(index) = change.part { Some(index) } else { None };
        json!({"part": change.part.as_str(), "message": message, "same_tokens": change.same_tokens,
"earlier_tokens": change.earlier_tokens, "earlier_at_ms": change.earlier_at_ms})
    });
    json!({
    "cause": miss.cause().as_str(),
    "tokens": causes.iter().map(|(cause, tokens)| (cause.as_str(), *tokens)).collect::<Value>(),
    "changed": changed,
    "evicted": miss.eviction.map(|eviction| json!({"at_ms": eviction.at_ms, "node": name(eviction.node), "tier": tier_name(eviction.tier)})),
    "passed_over": miss.holder.map(name),
    "explanation": sentences.join(" "),
    })
}

fn sentence(miss: &Miss, cause: Cause, tokens: u32, name: Name) -> String {
    let (count, was) = if tokens == 1 { ("1 token".to_owned(), "was") } else { (format!("{tokens} tokens"), "were") };
    match (cause, miss.change, miss.eviction, miss.holder) {
        (Cause::Changed, Some(change), ..) => {
            format!(
                "{count} missed because {} changed; the prompt matches the previous one for {} tokens.",
                part_name(change),
                change.same_tokens
            )
        }
        (Cause::Evicted, _, Some(eviction), _) => {
            let seconds = unix_ms(Instant::now()).saturating_sub(eviction.at_ms) / 1000;
            format!("{count} {was} evicted from {} on {}, {seconds} s ago.", tier_name(eviction.tier), name(eviction.node))
        }
        (Cause::Evicted, ..) => format!("{count} {was} cached earlier, and evicted or lost with a node."),
        (Cause::PassedOver, .., Some(holder)) => format!("{count} {was} cached on {}, which the router passed over.", name(holder)),
        (Cause::NoState, ..) => format!("{count} had no recurrent state or sliding window to continue from."),
        (Cause::Bypassed, ..) => format!("{count} bypassed the cache: it is off, or the request needs every position computed."),
        _ => format!("{count} {was} new."),
    }
}

fn part_name(change: Change) -> String {
    match change.part {
        Part::Model => "the model or adapter".into(),
        Part::Salt => "cache_salt".into(),
        Part::Tools => "the tools".into(),
        Part::System => "the system prompt".into(),
        Part::Message(index) => format!("message {index} (from 0, after the system prompt)"),
        Part::Settings => "a setting of the chat template".into(),
        _ => "the text".into(),
    }
}

const fn tier_name(tier: Tier) -> &'static str {
    if matches!(tier, Tier::Disk) { "disk" } else { "memory" }
}
