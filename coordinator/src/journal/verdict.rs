//! Whether a request was refused or late, and what the bottleneck was.

use std::collections::BTreeMap;

use super::Record;

/// The errors of a request that the cluster had no capacity for.
const SHED: [&str; 3] = ["capacity", "objective", "session_capacity"];

impl Record {
    /// Whether it has met its SLO. `None` if it has none, or has no token yet and still could.
    pub(super) fn has_met_slo(&self) -> Option<bool> {
        let slo = self.asked?.slo?;
        let is_on_time = self.error.is_none() && !self.is_first_token_late() && self.itl_us().unwrap_or(0) <= slo.tpot_us;
        (!is_on_time || self.first_token.is_some()).then_some(is_on_time)
    }

    /// Whether it has missed its SLO without an error. So has a request whose client gave up after the SLO's time.
    pub(super) fn is_late(&self) -> bool {
        self.error.is_none() && self.has_met_slo() == Some(false)
    }

    /// Whether a limit, a lack of capacity or a lack of nodes has ended it before its first token.
    pub(super) const fn is_refused(&self) -> bool {
        self.refusal.is_some()
    }

    /// Whether it was refused because the cluster was full.
    pub(super) fn is_shed(&self) -> bool {
        self.is_refused() && self.error.is_some_and(|code| SHED.contains(&code))
    }

    /// What took the most time, if it was shed or late.
    pub(super) fn bottleneck(&self) -> Option<&'static str> {
        let waits = || self.wait_log.waits(self.end());
        if self.is_shed() {
            return Some(waits().first().map_or("queue_limit", |wait| wait.reason.as_str()));
        }
        if !self.is_late() {
            return None;
        }
        if !self.is_first_token_late() {
            return Some(if self.totals.retries > 0 { "retry" } else { "decode" });
        }

        let mut times_us = BTreeMap::from_iter(waits().into_iter().map(|wait| (wait.reason.as_str(), wait.duration_us)));
        times_us.extend(self.tokenize.as_ref().map(|times| ("tokenize", self.offset_us(times.end))));
        for attempt in self.attempts.iter().filter(|attempt| attempt.choice == 0) {
            let has_failed = attempt.ended.as_ref().is_some_and(|end| !["ok", "cancelled"].contains(&end.outcome));
            for (phase, times, _) in attempt.phases() {
                let name = match phase {
                    "queue+prefill" if has_failed => "retry",
                    "queue+prefill" | "queue" => "node_queue",
                    "queue+cache.load" => "cache_load",
                    "prefill" => "prefill_compute",
                    _ => continue,
                };
                *times_us.entry(name).or_default() += self.offset_us(times.end).saturating_sub(self.offset_us(times.start));
            }
            if attempt.prefilled.is_some() {
                break;
            }
        }
        times_us.into_iter().max_by_key(|(_, us)| *us).map(|(name, _)| name)
    }

    fn is_first_token_late(&self) -> bool {
        let slo = self.asked.and_then(|asked| asked.slo).filter(|_| !self.resumed);
        slo.is_some_and(|slo| self.ttft_us().unwrap_or_else(|| self.total_us()) > slo.ttft_us)
    }
}
