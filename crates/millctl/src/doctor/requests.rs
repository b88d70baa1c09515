//! Requests that were refused or late, and records of requests that were lost.

use millrace_admin::members::Member;

use super::checks::{Check, Verdict};
use crate::bottlenecks::{cure, overloads};
use crate::requests::gap_in_words;

pub(super) fn checks(members: &[Member]) -> Vec<Check> {
    let warning =
        |name: &str, detail, cure: &str| Check { name: name.into(), verdict: Verdict::Warn, detail, cure: Some(cure.into()) };
    let mut checks = Vec::from_iter(overloads(members).iter().map(|own| warning("slo", own.to_string(), cure(own.bottleneck()))));
    for member in members {
        let gap = member.health.history_gap.as_ref().map(|gap| gap_in_words(&member.name, gap));
        checks.extend(gap.map(|detail| warning("history", detail, "check that coordinator's disk; requests are served meanwhile")));
    }
    checks
}
