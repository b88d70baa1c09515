//! Sums over prompts: their hits, the time that those saved, and their misses with what advice needs to know of them.

use std::ops::AddAssign;

use crate::route::Speed;
use serde::{Deserialize, Serialize};

use super::{Cause, Explanation, Part, Place};

/// The nodes and tiers that one tally names for faults. The tokens of further ones count only for their cause.
const SOURCES_MAX: usize = 32;
const TIERS: [&str; 4] = ["memory", "disk", "shared", "peer"];

/// Sums over prompts: their hits by tier, and their misses by cause. Gateways exchange it as JSON.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Tally {
    pub requests: u64,
    pub prompt_tokens: u64,
    #[serde(with = "by_tier")]
    hit_tokens: [u64; TIERS.len()],
    /// What the hits would have taken to compute.
    #[serde(with = "by_tier")]
    saved_prefill_us: [u64; TIERS.len()],
    #[serde(with = "by_cause")]
    missed_tokens: [u64; Cause::ALL.len()],
    /// The tokens of the prompts whose node had a measured speed, and the time to compute them all.
    timed_tokens: u64,
    timed_us: u64,
    pub(super) changes: Vec<ChangeCount>,
    pub(super) sources: Vec<SourceCount>,
}

/// The prompts that missed because of one kind of change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct ChangeCount {
    /// A message's index is that of the first such prompt.
    pub part: Part,
    pub is_reordered: bool,
    pub is_chat: bool,
    /// The earliest place of the change.
    pub same_tokens: u32,
    pub requests: u64,
    pub tokens: u64,
}

/// The tokens that missed for one cause on one node.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct SourceCount {
    pub cause: Cause,
    pub node: u32,
    pub place: Option<Place>,
    pub tokens: u64,
    /// The latest measured rate of storage that was too slow.
    pub read_bytes_per_s: u64,
}

impl Tally {
    /// One prompt. `loaded` are its hits by tier, or empty if all were in memory. `speed` is `None` unless it was measured.
    #[must_use]
    pub fn of(prompt_tokens: u32, explanation: &Explanation, loaded: &[(&str, u64)], speed: Option<Speed>) -> Self {
        let tokens = u64::from(prompt_tokens);
        let cached = tokens - u64::from(explanation.computed_tokens());
        let mut tally = Self { requests: 1, prompt_tokens: tokens, ..Self::default() };
        tally.hit_tokens[0] = cached;
        for (tier, hits) in loaded {
            if let Some(at) = TIERS.iter().position(|name| name == tier).filter(|at| *at > 0) {
                tally.hit_tokens[at] = tally.hit_tokens[0].min(*hits);
                tally.hit_tokens[0] -= tally.hit_tokens[at];
            }
        }
        if let Some(speed) = speed {
            tally.timed_tokens = tokens;
            tally.timed_us = speed.prompt_us(0, tokens);
            let saved_us = tally.timed_us.saturating_sub(speed.prompt_us(cached, tokens));
            tally.saved_prefill_us = tally.hit_tokens.map(|hits| saved_us.saturating_mul(hits) / cached.max(1));
        }
        tally.count_misses(explanation);
        tally
    }

    /// The tokens that a later attempt of a counted prompt has computed again. They count as prompt tokens once more.
    #[must_use]
    pub fn of_recomputed(recomputed: &Explanation) -> Self {
        Self { requests: 0, ..Self::of(recomputed.computed_tokens(), recomputed, &[], None) }
    }

    /// Every tier with its cached tokens.
    pub fn hit_tokens(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        TIERS.into_iter().zip(self.hit_tokens)
    }

    /// Every tier with the prefill time that it saved.
    pub fn saved_prefill_us(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        TIERS.into_iter().zip(self.saved_prefill_us)
    }

    /// Every cause with its tokens.
    pub fn missed_tokens(&self) -> impl Iterator<Item = (&'static str, u64)> + use<> {
        Cause::ALL.iter().map(|cause| cause.as_str()).zip(self.missed_tokens)
    }

    /// The mean time to compute a prompt token; `None` if no node has measured its speed.
    #[must_use]
    pub fn token_us(&self) -> Option<f64> {
        (self.timed_tokens > 0).then(|| self.timed_us as f64 / self.timed_tokens as f64)
    }

    pub(super) const fn missed(&self, cause: Cause) -> u64 {
        self.missed_tokens[cause as usize]
    }

    fn count_misses(&mut self, explanation: &Explanation) {
        for (reason, tokens) in explanation.reasons() {
            let tokens = u64::from(tokens);
            self.missed_tokens[reason.cause as usize] += tokens;
            if let Some(node) = reason.node.filter(|_| reason.cause.wastes_cached_tokens()) {
                let read_bytes_per_s = reason.read_bytes_per_s;
                self.add_source(SourceCount { cause: reason.cause, node: node.0, place: reason.place, tokens, read_bytes_per_s });
            }
        }
        if let Some(change) = explanation.change {
            self.changes.push(ChangeCount {
                part: change.part,
                is_reordered: change.is_reordered,
                is_chat: change.is_chat,
                same_tokens: change.same_tokens,
                requests: 1,
                tokens: self.missed(Cause::Changed),
            });
        }
    }

    fn add_source(&mut self, new: SourceCount) {
        let is_full = self.sources.len() == SOURCES_MAX;
        match self.sources.iter_mut().find(|own| (own.cause, own.node, own.place) == (new.cause, new.node, new.place)) {
            Some(own) => *own = SourceCount { tokens: own.tokens + new.tokens, ..new },
            None if is_full => {}
            None => self.sources.push(new),
        }
    }

    fn add_change(&mut self, new: ChangeCount) {
        let Some(own) = self.changes.iter_mut().find(|own| own.is_like(&new)) else { return self.changes.push(new) };
        own.same_tokens = own.same_tokens.min(new.same_tokens);
        own.requests += new.requests;
        own.tokens += new.tokens;
    }
}

impl ChangeCount {
    pub(super) fn is_like(&self, other: &Self) -> bool {
        (self.part.as_str(), self.is_reordered, self.is_chat) == (other.part.as_str(), other.is_reordered, other.is_chat)
    }
}

impl AddAssign<&Self> for Tally {
    fn add_assign(&mut self, other: &Self) {
        self.requests += other.requests;
        self.prompt_tokens += other.prompt_tokens;
        self.timed_tokens += other.timed_tokens;
        self.timed_us += other.timed_us;
        add_each(&mut self.hit_tokens, &other.hit_tokens);
        add_each(&mut self.saved_prefill_us, &other.saved_prefill_us);
        add_each(&mut self.missed_tokens, &other.missed_tokens);
        for change in &other.changes {
            self.add_change(*change);
        }
        for source in &other.sources {
            self.add_source(*source);
        }
    }
}

fn add_each(sums: &mut [u64], parts: &[u64]) {
    for (sum, part) in sums.iter_mut().zip(parts) {
        *sum += part;
    }
}

mod by_tier {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    use super::TIERS;

    pub fn serialize<S: Serializer>(counts: &[u64; TIERS.len()], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(TIERS.iter().zip(counts))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u64; TIERS.len()], D::Error> {
        let counts = BTreeMap::<String, u64>::deserialize(deserializer)?;
        Ok(TIERS.map(|tier| counts.get(tier).copied().unwrap_or(0)))
    }
}

mod by_cause {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    use super::Cause;

    pub fn serialize<S: Serializer>(counts: &[u64; Cause::ALL.len()], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(Cause::ALL.iter().map(|cause| cause.as_str()).zip(counts))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<[u64; Cause::ALL.len()], D::Error> {
        let mut counts = [0; Cause::ALL.len()];
        for (name, tokens) in BTreeMap::<String, u64>::deserialize(deserializer)? {
            let cause = Cause::ALL.iter().copied().find(|cause| cause.as_str() == name).unwrap_or(Cause::Unknown);
            counts[cause as usize] += tokens;
        }
        Ok(counts)
    }
}
