//! The claims that a request's short loads make.
//!
//! Shared storage has no index. If it does not answer a probe, the node reports all remaining blocks, also those that it never had.

use millrace_types::message::{LoadEnd, LoadSource, ShortLoad};
use millrace_types::planted::{Bug, planted};

use super::{Case, Claim, Evidence};
use crate::history::{Cause, History, Place, Reason};

impl History {
    pub(super) fn load_claims(&mut self, case: &Case, short_loads: &[ShortLoad]) -> Vec<Claim> {
        let may_have_gaps = case.survey.holdings.iter().any(|holding| holding.has_dropped_shared);
        let mut claims = Vec::new();
        // After a preemption, a request loads blocks that only it has computed. Those were new all the same.
        let has_gap = short_loads.iter().any(|short| short.is_gap);
        for short in short_loads.iter().filter(|short| has_gap || case.tokens(short.first_block) <= case.known) {
            let Some(claim) = case.load_claim(short) else { continue };
            match (short.source(), claim.reason.cause) {
                (LoadSource::Shared, Cause::Stalled) if case.was_probed(short, short_loads) => {
                    claims.push(Claim { evidence: Evidence::Load, ..claim });
                }
                (LoadSource::Shared, Cause::Stalled) => {
                    claims.extend(self.written_parts(case, &claim));
                    claims.extend(case.unwritten_parts(&claim, Reason::of(Cause::Unknown)));
                }
                (LoadSource::Shared, Cause::StorageDown) => {
                    claims.extend(case.unwritten_parts(&claim, claim.reason));
                    claims.push(claim);
                }
                (LoadSource::Shared, Cause::Damaged) if may_have_gaps => claims.extend(self.written_parts(case, &claim)),
                _ => claims.push(claim),
            }
        }
        claims
    }

    /// The parts of a claim that shared storage is known to have got.
    fn written_parts(&mut self, case: &Case, claim: &Claim) -> Vec<Claim> {
        let written = case.samples.iter().filter(|sample| self.was_written_to_shared(&sample.mark, case.survey));
        written.map(|sample| Claim::new(claim.evidence, sample.within(&claim.tokens), claim.reason)).collect()
    }
}

impl Case<'_> {
    /// Whether only the answer to a probe can have told the node where a short load ends.
    fn was_probed(&self, short: &ShortLoad, all: &[ShortLoad]) -> bool {
        let end = |short: &ShortLoad| short.first_block.saturating_add(short.blocks);
        let ends_with_gap = all.iter().any(|other| other.is_gap && end(other) == end(short));
        self.tokens(end(short)) < self.prompt.usable_tokens() && !ends_with_gap
    }

    /// Claims with this `reason` for the parts of a claim that a node has reported as unwritten.
    fn unwritten_parts(&self, claim: &Claim, reason: Reason) -> Vec<Claim> {
        let unwritten = self.samples.iter().filter(|sample| sample.mark.losses.has(Cause::Unwritten));
        unwritten.map(|sample| Claim::new(Evidence::Silence, sample.within(&claim.tokens), reason)).collect()
    }

    fn load_claim(&self, short: &ShortLoad) -> Option<Claim> {
        let cause = cause_of(short.end())?;
        let holder = self.survey.plan.and_then(|plan| plan.holder);
        let listed = self.survey.holdings.iter().find(|holding| Some(holding.node) == holder);
        let is_of_storage = matches!(cause, Cause::SlowStorage | Cause::StorageDown | Cause::Damaged);
        let (node, place) = match short.source() {
            LoadSource::Disk => (self.found.node, Some(Place::Disk)),
            LoadSource::Shared => (self.found.node, Some(Place::Shared)),
            _ => (holder, is_of_storage.then_some(Place::Disk)),
        };
        // A tier that does not answer cannot say what it has, so its node reports all remaining blocks.
        let (evidence, end_max) = match (short.source(), cause) {
            (LoadSource::Disk, Cause::StorageDown) => (Evidence::Load, self.planned),
            (LoadSource::Shared, Cause::SlowStorage) => (Evidence::Load, u32::MAX),
            (_, Cause::Damaged) => (Evidence::Gap, u32::MAX),
            (LoadSource::Shared, _) => (Evidence::Gap, self.known),
            (LoadSource::Disk, _) => (Evidence::Load, u32::MAX),
            // A holder may be asked for more than the KV index lists.
            _ => (Evidence::Load, listed.map_or(self.known, |holding| self.tokens(holding.blocks))),
        };
        let tokens = self.tokens(short.first_block)..self.tokens(short.first_block.saturating_add(short.blocks)).min(end_max);
        let reason = Reason { node, place, read_bytes_per_s: short.read_bytes_per_s, ..Reason::of(cause) };
        Some(Claim::new(evidence, tokens, reason))
    }
}

/// `None` for an end that says only that the source lacked the blocks.
fn cause_of(end: LoadEnd) -> Option<Cause> {
    match end {
        _ if planted(Bug::ShortLoadCalledEviction) => Some(Cause::Evicted),
        LoadEnd::SlowStorage => Some(Cause::SlowStorage),
        LoadEnd::StorageDown => Some(Cause::StorageDown),
        LoadEnd::Damaged => Some(Cause::Damaged),
        LoadEnd::Deleted => Some(Cause::Deleted),
        LoadEnd::HolderBusy => Some(Cause::HolderBusy),
        LoadEnd::HolderLost => Some(Cause::NodeLost),
        LoadEnd::Stalled | LoadEnd::SlowLink => Some(Cause::Stalled),
        LoadEnd::TransferFailed => Some(Cause::TransferFailed),
        LoadEnd::NoCapacity => Some(Cause::NoState),
        _ => None,
    }
}
