//! Requests that wait at the gateways, and what for.

use std::collections::BTreeMap;

use millrace_admin::members::Member;

use super::checks::{Check, Verdict};
use crate::bottlenecks::{cure, in_words};

/// A shorter wait is normal in a busy cluster.
const LONG_WAIT_US: u64 = 30_000_000;

/// One check for each model and reason. Session admission has a check of its own.
pub(super) fn checks(members: &[Member]) -> Vec<Check> {
    let mut sums: BTreeMap<(String, String), (u64, u64)> = BTreeMap::new();
    for wait in members.iter().flat_map(|member| member.health.waits.clone()) {
        let (requests, oldest_us) = sums.entry((wait.model, wait.reason)).or_default();
        *requests += wait.requests;
        *oldest_us = wait.oldest_us.max(*oldest_us);
    }

    let mut checks = Vec::new();
    for ((model, reason), (requests, oldest_us)) in sums.into_iter().filter(|((_, reason), _)| reason != "session_admission") {
        let subject = if requests == 1 { "1 request waits".to_owned() } else { format!("{requests} requests wait") };
        let detail = format!("{model}: {subject} for {}, the oldest for {} s", in_words(&reason), oldest_us / 1_000_000);
        let is_long = oldest_us >= LONG_WAIT_US;
        let verdict = if is_long { Verdict::Warn } else { Verdict::Ok };
        checks.push(Check { name: "queue".into(), verdict, detail, cure: is_long.then(|| cure(&reason).into()) });
    }
    checks
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_waits_of_gateways_add_up_and_only_a_long_one_is_a_finding() {
        let wait = |reason: &str, requests: u64, oldest_s: u64| json!({"model": "m", "reason": reason, "requests": requests, "oldest_us": oldest_s * 1_000_000});
        let members = [
            json!({"waits": [wait("kv_blocks", 2, 41), wait("session_admission", 9, 200)]}),
            json!({"waits": [wait("kv_blocks", 1, 3), wait("prefill", 1, 2)]}),
            json!({"name": "unreachable"}),
        ];
        let found = Vec::from_iter(
            checks(&members.map(|member| from_value(member).unwrap())).into_iter().map(|check| (check.verdict, check.detail)),
        );
        let expected = [
            (Verdict::Warn, "m: 3 requests wait for KV blocks, the oldest for 41 s".to_owned()),
            (Verdict::Ok, "m: 1 request waits for prefill time, the oldest for 2 s".to_owned()),
        ];
        assert_eq!(found, expected);
    }
}
