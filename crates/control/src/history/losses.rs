//! What nodes and operators have done to the blocks of earlier prompts, and what that says about a block that no node lists.
//!
//! A prompt's *keeper* is the node that decoded it. Other nodes may have copies, but the keeper's fate decides, because the session
//! goes on there.

use std::collections::BTreeMap;

use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{Evict, LossReason, LossReport};
use millrace_types::planted::{Bug, planted};
use serde::{Deserialize, Serialize};

use super::summary::{TierState, short};
use super::{Cause, History, Holding, Mark, Place, Reason, Start, Survey};

/// The KV index has a new block within this time.
const INDEX_LAG_MS: u64 = 2_000;
/// A node reports a loss within this time.
const REPORT_LAG_MS: u64 = 20;

/// A block has left a node.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Loss {
    pub at_ms: u64,
    pub node: u32,
    pub place: Place,
    /// `None` if shared storage should still have the block.
    pub cause: Option<Cause>,
}

/// The losses of a block since the last prompt that had it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Losses {
    pub of_keeper: Option<Loss>,
    /// The last one of any other node.
    pub of_other: Option<Loss>,
}

impl Losses {
    pub const fn is_empty(&self) -> bool {
        self.of_keeper.is_none() && self.of_other.is_none()
    }

    pub fn has(&self, cause: Cause) -> bool {
        self.all().any(|loss| loss.cause == Some(cause))
    }

    /// Whether a node lost the block so shortly before a placement that the KV index may still have listed it.
    pub(crate) fn has_just_left(&self, node: NodeId, start: Start) -> bool {
        let reported_ms = start.at_ms.saturating_sub(INDEX_LAG_MS)..=start.at_ms + REPORT_LAG_MS;
        self.all().any(|loss| loss.node == node.0 && reported_ms.contains(&loss.at_ms))
    }

    fn all(&self) -> impl Iterator<Item = Loss> {
        self.of_keeper.into_iter().chain(self.of_other)
    }
}

/// Events that concern many blocks at once, as values of the history's clock.
#[derive(Debug, Default)]
pub(super) struct Operations {
    /// An operator last emptied all caches.
    flushed: u64,
    /// An operator last deleted the blocks of a tenant.
    deleted: BTreeMap<u64, u64>,
    /// The last two processes of each node last had no unwritten block. The newer one is second.
    all_written: BTreeMap<NodeId, [(Epoch, u64); 2]>,
}

impl Operations {
    pub fn retain_tenants(&mut self, kept: impl Fn(u64) -> bool) {
        self.deleted.retain(|owner, _| kept(*owner));
    }

    fn note_all_written(&mut self, (node, epoch): (NodeId, Epoch), clock: u64) {
        if self.all_written.len() > 2 * millrace_types::limits::NODES_MAX {
            self.all_written.pop_first();
        }
        let [older, newer] = self.all_written.entry(node).or_default();
        if newer.0 != epoch {
            *older = *newer;
        }
        *newer = (epoch, clock);
    }

    fn had_written(&self, (node, epoch): (NodeId, Epoch), mark: &Mark) -> bool {
        self.all_written.get(&node).into_iter().flatten().any(|(process, clock)| *process == epoch && *clock >= mark.clock)
    }
}

/// What is known about a block that a prompt has missed.
pub(super) enum Fate {
    /// A node or an operator has said so.
    Reported(Reason),
    /// It follows from the state of the block's keeper or storage.
    Inferred(Reason),
    Unknown,
}

/// A block of a tenant that a prompt has missed.
#[derive(Clone, Copy)]
pub(super) struct Missed<'a> {
    pub owner: u64,
    pub mark: &'a Mark,
    pub survey: &'a Survey,
    pub start: Start,
}

impl History {
    /// Takes the report of a node's process. O(its blocks).
    pub fn lost(&mut self, now_ms: u64, process: (NodeId, Epoch), report: &LossReport) {
        if report.is_all_written {
            self.operations.note_all_written(process, self.clock);
        }
        for group in &report.groups {
            let place = if group.was_on_disk { Place::Disk } else { Place::Memory };
            let loss = Loss { at_ms: now_ms, node: process.0.0, place, cause: cause_of(group.reason()) };
            for hash in &group.short_hashes {
                self.note_loss(*hash, loss);
            }
        }
    }

    /// An operator has evicted blocks everywhere. Nodes report those of their pools and disks, but not those of shared storage.
    pub fn deleted(&mut self, now_ms: u64, what: &Evict) {
        match what {
            Evict::All => self.operations.flushed = self.clock,
            Evict::Owner(owner) => _ = self.operations.deleted.insert(owner.0, self.clock),
            Evict::Prompt(hashes) => {
                for hash in hashes {
                    let Some(mark) = self.marks.peek(&short(hash)) else { continue };
                    for loss in mark.losses.of_keeper.iter_mut().filter(|loss| loss.cause.is_none()) {
                        *loss = Loss { at_ms: now_ms, place: Place::Shared, cause: Some(Cause::Deleted), ..*loss };
                    }
                }
            }
        }
    }

    fn note_loss(&mut self, hash: u64, loss: Loss) {
        let Some(mark) = self.marks.peek(&hash) else { return };
        let keeper = self.summaries.peek(&mark.summary).map(|summary| summary.keeper().0);
        if keeper.is_none_or(|keeper| keeper.0 == loss.node) {
            mark.losses.of_keeper = Some(loss);
        } else {
            mark.losses.of_other = Some(loss);
        }
    }

    /// The fate of a block that the router expected from one of `sources`.
    pub(super) fn fate_at(&self, missed: Missed, sources: &[Option<NodeId>]) -> Fate {
        let loss = missed.mark.losses.all().find(|loss| sources.contains(&Some(NodeId(loss.node))));
        loss.map_or(Fate::Unknown, |loss| self.fate_after(missed, loss))
    }

    /// The fate of a block that the router did not expect to hit.
    pub(super) fn fate(&mut self, missed: Missed) -> Fate {
        let Missed { mark, start, .. } = missed;
        if start.clock.is_some_and(|placed| mark.clock > placed.max(self.copied_through)) {
            return Fate::Reported(Reason::of(Cause::InFlight));
        }
        if let Some(loss) = mark.losses.of_keeper {
            return self.fate_after(missed, loss);
        }
        let Some(summary) = self.summaries.peek(&mark.summary) else { return Fate::Unknown };
        let (node, epoch) = summary.keeper();
        let is_recent = start.at_ms.saturating_sub(summary.at_ms) < INDEX_LAG_MS;
        let keeper = missed.survey.holdings.iter().find(|holding| holding.node == node && !holding.is_lost);
        match keeper {
            None => Fate::Inferred(Reason::on(Cause::NodeLost, node)),
            Some(keeper) if keeper.epoch != epoch && planted(Bug::LostNodePassedOver) => {
                Fate::Inferred(Reason::on(Cause::PassedOver, node))
            }
            Some(keeper) if keeper.epoch != epoch => self.fate_after_restart(missed, keeper, epoch),
            Some(keeper) if keeper.disk == TierState::Down => {
                Fate::Inferred(Reason { place: Some(Place::Disk), ..Reason::on(Cause::StorageDown, node) })
            }
            Some(_) if self.was_deleted(missed) => Fate::Unknown,
            Some(_) if is_recent => Fate::Inferred(Reason::on(Cause::InFlight, node)),
            Some(_) => Fate::Unknown,
        }
    }

    /// Whether a node has said that shared storage has a block.
    pub(super) fn was_written_to_shared(&mut self, mark: &Mark, survey: &Survey) -> bool {
        if !mark.losses.is_empty() {
            return mark.losses.all().any(|loss| loss.cause.is_none());
        }
        // A node with both tiers does not say which of them has all its blocks.
        let has_disks = survey.holdings.iter().any(|holding| holding.disk != TierState::Absent);
        let keeper = self.summaries.peek(&mark.summary).map(|summary| summary.keeper());
        !has_disks && keeper.is_some_and(|keeper| self.operations.had_written(keeper, mark))
    }

    /// A restart loses the pool. What was on storage by then is missing for a reason that no process has seen.
    fn fate_after_restart(&self, missed: Missed, keeper: &Holding, earlier_epoch: Epoch) -> Fate {
        let has_storage = [keeper.disk, keeper.shared].iter().any(|tier| matches!(tier, TierState::HasRoom | TierState::Full));
        if self.was_deleted(missed) {
            Fate::Inferred(self.deletion(missed, Reason::of(Cause::Deleted)))
        } else if has_storage && self.operations.had_written((keeper.node, earlier_epoch), missed.mark) {
            Fate::Unknown
        } else {
            Fate::Inferred(Reason::on(Cause::NodeLost, keeper.node))
        }
    }

    fn fate_after(&self, missed: Missed, loss: Loss) -> Fate {
        let reason = |cause| Reason { place: Some(loss.place), at_ms: Some(loss.at_ms), ..Reason::on(cause, NodeId(loss.node)) };
        let on_shared = |cause| Reason { place: Some(Place::Shared), ..Reason::of(cause) };
        match loss.cause {
            Some(Cause::Deleted) => Fate::Reported(self.deletion(missed, reason(Cause::Deleted))),
            // A pool cannot tell a block that an operator has deleted from its disk from one that was never written.
            Some(Cause::Unwritten) if self.was_deleted(missed) => Fate::Reported(self.deletion(missed, reason(Cause::Deleted))),
            Some(Cause::Unknown) => Fate::Unknown,
            Some(_) if planted(Bug::LostHistoryCalledNew) => Fate::Reported(Reason::of(Cause::New)),
            Some(cause) => Fate::Reported(reason(cause)),
            None if self.was_deleted(missed) => Fate::Reported(self.deletion(missed, on_shared(Cause::Deleted))),
            None if missed.survey.holdings.iter().any(|holding| holding.shared == TierState::Full) => {
                Fate::Inferred(on_shared(Cause::Evicted))
            }
            None => Fate::Unknown,
        }
    }

    fn was_deleted(&self, Missed { owner, mark, .. }: Missed) -> bool {
        self.operations.flushed.max(self.operations.deleted.get(&owner).copied().unwrap_or(0)) >= mark.clock
    }

    const fn deletion(&self, missed: Missed, reason: Reason) -> Reason {
        Reason { is_flush: self.operations.flushed >= missed.mark.clock, ..reason }
    }
}

const fn cause_of(reason: LossReason) -> Option<Cause> {
    match reason {
        LossReason::Evicted => Some(Cause::Evicted),
        LossReason::Deleted => Some(Cause::Deleted),
        LossReason::Unwritten => Some(Cause::Unwritten),
        LossReason::Damaged => Some(Cause::Damaged),
        LossReason::StorageDown => Some(Cause::StorageDown),
        LossReason::OnSharedStorage => None,
        _ => Some(Cause::Unknown),
    }
}
