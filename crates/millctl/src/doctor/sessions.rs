//! Agent sessions that wait or are refused because the working set is at its limit.

use millrace_admin::sessions::Sessions;

use super::checks::{Check, Verdict};
use crate::sessions::{has_limit, usage};

/// A refusal longer ago is history, milliseconds.
const REFUSAL_MS_MAX: u64 = 60_000;

const MEMORY_CURE: &str = "add nodes, host memory (--kv-host-size, or --kv-cache-size on a CPU) or storage (--kv-disk, --kv-shared); `millload size` says how much";

/// One check for each model that has sessions.
pub(super) fn checks(models: &[Sessions]) -> Vec<Check> {
    models.iter().filter(|sessions| has_limit(&sessions.working_set)).filter_map(check).collect()
}

fn check(sessions: &Sessions) -> Option<Check> {
    let set = &sessions.working_set;
    let usage = format!("the working set of {} is {}", counted(set.active, "session"), usage(set));
    let Some(symptoms) = symptoms(sessions) else {
        let detail = format!("{}: {usage}", set.model);
        return (set.active > 0).then(|| Check { name: "sessions".into(), verdict: Verdict::Ok, detail, cure: None });
    };
    let cause =
        if sessions.waiting > 0 { "the KV cache has no space for more sessions" } else { "the KV cache had no space for it" };
    let detail = format!("{}: {symptoms}; {cause}: {usage}", set.model);
    Some(Check { name: "sessions".into(), verdict: Verdict::Warn, detail, cure: Some(MEMORY_CURE.into()) })
}

/// What happens to sessions; `None` while they are admitted at once.
fn symptoms(sessions: &Sessions) -> Option<String> {
    let mut symptoms = Vec::new();
    if sessions.waiting > 0 {
        symptoms.push(format!("{} waiting", counted(sessions.waiting, "session")));
    }
    if let Some(ago_ms) = sessions.last_refused_ago_ms.filter(|ago_ms| *ago_ms < REFUSAL_MS_MAX) {
        symptoms.push(format!("{} refused so far, the last {} s ago", counted(sessions.refused, "new session"), ago_ms / 1000));
    }
    if let Some(ago_ms) = sessions.last_abandoned_ago_ms.filter(|ago_ms| *ago_ms < REFUSAL_MS_MAX) {
        symptoms.push(format!("{} gave up waiting, the last {} s ago", counted(sessions.abandoned, "client"), ago_ms / 1000));
    }
    (!symptoms.is_empty()).then(|| symptoms.join(", and "))
}

fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    /// The check of a model whose limit is 1,000 tokens.
    fn check_of(working_set_tokens: u64, mut sessions: Value) -> Check {
        sessions["model"] = json!("m");
        sessions["active"] = json!(4);
        sessions["working_set_tokens"] = json!(working_set_tokens);
        sessions["limit_tokens"] = json!(1000);
        sessions["capacity_tokens"] = json!(1400);
        checks(&[from_value(sessions).unwrap()]).remove(0)
    }

    #[test]
    fn a_full_working_set_is_named_with_its_figures() {
        let check = check_of(950, json!({"waiting": 1, "refused": 7, "last_refused_ago_ms": 3200}));
        assert_eq!(check.verdict, Verdict::Warn);
        assert_eq!(
            check.detail,
            "m: 1 session waiting, and 7 new sessions refused so far, the last 3 s ago; the KV cache has no space for more \
             sessions: the working set of 4 sessions is 950 tokens, 95 % of the limit of 1000 (capacity 1400)"
        );
    }

    #[test]
    fn a_client_that_gave_up_is_a_finding() {
        let check = check_of(950, json!({"abandoned": 1, "last_abandoned_ago_ms": 2000}));
        assert_eq!(check.verdict, Verdict::Warn);
        assert!(check.detail.starts_with("m: 1 client gave up waiting, the last 2 s ago"), "{check:?}");
    }

    #[test]
    fn a_cluster_that_admits_every_session_has_no_finding() {
        assert_eq!(check_of(990, json!({"refused": 7, "last_refused_ago_ms": REFUSAL_MS_MAX})).verdict, Verdict::Ok);
        assert_eq!(checks(&[from_value(json!({"model": "m", "limit_tokens": 1000})).unwrap()]), []);
        assert_eq!(checks(&[]), []);
    }
}
