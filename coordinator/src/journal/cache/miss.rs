//! A cache miss as the APIs show it, with sentences that every client can show.

use std::time::Instant;

use bytesize::ByteSize;
use millrace_admin::Ordered;
use millrace_admin::misses::{CacheMiss, Eviction, MissReason, PromptChange};
use millrace_control::history::{Cause, Change, Explanation, Part, Place, Reason};
use millrace_telemetry::trace::unix_ms;
use millrace_types::ids::NodeId;

pub(crate) type Name<'a> = &'a dyn Fn(NodeId) -> String;

pub(crate) fn view(miss: &Explanation, name: Name) -> CacheMiss {
    let reasons = miss.reasons();
    let mut tokens: Vec<(String, u64)> = Vec::new();
    for (reason, count) in &reasons {
        let cause = documented_cause(reason).as_str();
        match tokens.iter_mut().find(|(known, _)| known == cause) {
            Some((_, sum)) => *sum += u64::from(*count),
            None => tokens.push((cause.to_owned(), u64::from(*count))),
        }
    }

    let first = |cause: Cause| reasons.iter().map(|(reason, _)| reason).find(|reason| documented_cause(reason) == cause);
    let evicted =
        first(Cause::Evicted).map(|reason| Eviction { at_ms: reason.at_ms, node: reason.node.map(name), tier: tier(reason) });
    let sentences: Vec<String> = reasons.iter().map(|(reason, count)| sentence(miss, reason, *count, name)).collect();
    CacheMiss {
        cause: cause_name(miss).to_owned(),
        tokens: Ordered(tokens),
        reasons: reasons.iter().map(|(reason, count)| reason_view(reason, *count, name)).collect(),
        changed: miss.change.map(|change| change_view(miss, change)),
        evicted,
        passed_over: first(Cause::PassedOver).and_then(|reason| reason.node).map(name),
        explanation: sentences.join(" "),
    }
}

/// The main cause, as a request's record names it.
pub(crate) fn cause_name(miss: &Explanation) -> &'static str {
    match miss.cause() {
        Cause::Deleted => miss.reasons().first().map_or(Cause::Deleted, |(reason, _)| documented_cause(reason)).as_str(),
        cause => cause.as_str(),
    }
}

/// The documented cause after `cache evict --all` is `evicted`.
const fn documented_cause(reason: &Reason) -> Cause {
    if reason.is_flush { Cause::Evicted } else { reason.cause }
}

fn tier(reason: &Reason) -> Option<String> {
    reason.place.map(|place| place.as_str().to_owned())
}

fn reason_view(reason: &Reason, tokens: u32, name: Name) -> MissReason {
    MissReason {
        cause: reason.cause.as_str().to_owned(),
        tokens,
        node: reason.node.map(name),
        tier: tier(reason),
        at_ms: reason.at_ms,
        read_bytes_per_s: (reason.read_bytes_per_s > 0).then_some(reason.read_bytes_per_s),
    }
}

fn change_view(miss: &Explanation, change: Change) -> PromptChange {
    PromptChange {
        part: change.part.as_str().to_owned(),
        message: if let Part::Message(index) = change.part { Some(index) } else { None },
        reordered: change.is_reordered,
        same_tokens: change.same_tokens,
        would_hit_tokens: miss.reusable_tokens_without_change(),
        earlier_tokens: change.earlier_tokens,
        earlier_at_ms: change.earlier_at_ms,
    }
}

fn sentence(miss: &Explanation, reason: &Reason, tokens: u32, name: Name) -> String {
    let (count, was) = if tokens == 1 { ("1 token".to_owned(), "was") } else { (format!("{tokens} tokens"), "were") };
    let node = reason.node.map_or_else(|| "another node".to_owned(), name);
    let place = place_name(reason.place, &node);
    let ago =
        reason.at_ms.map(|at_ms| format!(", {} s ago", unix_ms(Instant::now()).saturating_sub(at_ms) / 1000)).unwrap_or_default();
    match reason.cause {
        Cause::New => format!("{count} {was} new."),
        Cause::Changed => miss.change.map_or_else(String::new, |change| change_sentence(miss, change, &count)),
        Cause::Evicted => format!("{count} {was} evicted from {place} to make room{ago}."),
        Cause::PassedOver => format!("{count} {was} cached on {node}, which the router passed over."),
        Cause::NoState => format!("{count} had no recurrent state or sliding window to continue from."),
        Cause::Bypassed => format!("{count} bypassed the cache: it is off, or the request needs every position computed."),
        Cause::SlowStorage => {
            let rate = ByteSize(reason.read_bytes_per_s).display().si();
            format!("{count} {was} in {place}, which reads only {rate}/s, so computing was faster.")
        }
        Cause::StorageDown if reason.place == Some(Place::Memory) => {
            format!("{count} left {place} while that node's storage was down{ago}.")
        }
        Cause::StorageDown => format!("{count} could not be read, because {place} was down."),
        Cause::Damaged => format!("{count} {was} damaged or missing in {place}."),
        Cause::Deleted if reason.is_flush => {
            format!("{count} {was} evicted from {place} by an operator's `cache evict --all`{ago}.")
        }
        Cause::Deleted if reason.place.is_some() => format!("{count} {was} deleted from {place} by an operator{ago}."),
        Cause::Deleted => format!("{count} {was} deleted by an operator."),
        Cause::Unwritten => format!("{count} left the memory of {node} before storage had written them{ago}."),
        Cause::HolderBusy => format!("{count} {was} cached on {node}, which was too busy to send them."),
        Cause::NodeLost => format!("{count} {was} cached on {node}, which has since stopped, restarted or become unreachable."),
        Cause::Stalled => format!("{count} did not arrive in time from {place}."),
        Cause::TransferFailed => format!("{count} {was} cached on {node}, and the KV transfer from there failed."),
        Cause::InFlight => format!("{count} {was} being computed for another request at the same time."),
        _ => format!("{count} may have been cached earlier; the gateway cannot tell why they missed."),
    }
}

fn change_sentence(miss: &Explanation, change: Change, count: &str) -> String {
    let what = if change.is_reordered {
        "the tools are in another order".to_owned()
    } else {
        format!("{} changed", part_name(change.part))
    };
    let place = place_of_change(change.same_tokens);
    let would_hit = miss.reusable_tokens_without_change();
    let has_lost_prefix = miss.spans.first().is_some_and(|span| span.tokens.start < miss.reusable_tokens);
    let condition = if has_lost_prefix { "Without that, and with the tokens before it cached" } else { "Without that" };
    let may_be_more = miss.spans.iter().any(|span| span.reason.cause == Cause::Unknown && span.tokens.end > miss.reusable_tokens);
    let bound = if may_be_more { "at least " } else { "" };
    format!("{count} missed because {what}, {place}. {condition}, {bound}{would_hit} tokens would hit.")
}

/// Where a prompt leaves an earlier one, with which it shares `same_tokens`.
pub(crate) fn place_of_change(same_tokens: u32) -> String {
    if same_tokens == 0 { "at the start of the prompt".into() } else { format!("after the first {same_tokens} tokens") }
}

pub(crate) fn part_name(part: Part) -> String {
    match part {
        Part::Model => "the model, its weights or the adapter".into(),
        Part::Salt => "cache_salt".into(),
        Part::Tools => "the tools".into(),
        Part::System => "the system prompt".into(),
        Part::Message(index) => format!("message {index} (from 0, after the system prompt)"),
        Part::Settings => "a setting of the chat template".into(),
        _ => "the text".into(),
    }
}

fn place_name(place: Option<Place>, node: &str) -> String {
    match place {
        Some(Place::Memory) => format!("memory on {node}"),
        Some(Place::Disk) => format!("the disk tier of {node}"),
        Some(_) => "shared storage".to_owned(),
        None => node.to_owned(),
    }
}
