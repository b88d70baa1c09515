//! The ranks of a data-parallel group as candidates. Each has its own KV and load, but they step together: a round lasts as long as
//! its slowest rank, and a prompt on one holds up the sequences of all.

use std::collections::BTreeMap;

use millrace_types::limits::term;
use millrace_types::message::{Role, StepTimes, Work};

use super::Candidate;

/// The other ranks of a candidate's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OtherRanks {
    /// Sequences that decode on them.
    pub sequences: u64,
    /// The work of the group's rank with the longest decode step, which sets the pace.
    pub(super) busiest: Option<Work>,
    /// Sequences wait for a row or for blocks on some rank of the group.
    pub(super) is_full: bool,
}

impl OtherRanks {
    /// Of a node outside any group.
    pub const NONE: Self = Self { sequences: 0, busiest: None, is_full: false };
}

/// The usable ranks of all groups that have one role.
#[derive(Clone, Copy, Debug)]
pub(super) struct RoleRanks {
    /// The mean time between two tokens that their own sequences would have.
    pub mean_step_us: u64,
    /// The longest prefix of the prompt that one of them has in its pool.
    pub held_blocks: u32,
}

impl RoleRanks {
    pub(super) fn of(nodes: &[Candidate], role: Role) -> Self {
        let ranks = || nodes.iter().filter(|node| node.group.is_some() && node.view.usable && node.view.role == role);
        let steps_us: Vec<u64> = ranks().filter_map(Candidate::timed).map(|work| term(work.token_us(0, 0))).collect();
        let held = |node: &Candidate| node.reach.map_or(node.view.prefix_blocks, |reach| reach.memory_blocks);
        Self {
            mean_step_us: steps_us.iter().sum::<u64>() / steps_us.len().max(1) as u64,
            held_blocks: ranks().map(held).max().unwrap_or(0),
        }
    }
}

/// The places in `nodes` of each group's ranks.
pub(super) fn ranks(nodes: &[Candidate]) -> BTreeMap<u64, Vec<usize>> {
    let mut groups = BTreeMap::<u64, Vec<usize>>::new();
    for (at, node) in nodes.iter().enumerate() {
        if let Some(group) = node.group {
            groups.entry(group).or_default().push(at);
        }
    }
    groups
}

/// Gives the `ranks` of a group the mean of their step models. They time the same rounds, so any difference is noise, which would
/// move histories between them.
pub(super) fn pool_times(nodes: &mut [Candidate], ranks: &[usize]) {
    let phases = |times: &StepTimes| (times.knows_decode, times.knows_prefill);
    let all = || ranks.iter().filter_map(|at| nodes[*at].work.as_ref()).map(|work| &work.times);
    let Some(mut mean) = all().copied().max_by_key(phases) else { return };
    let timed: Vec<_> = all().filter(|times| phases(times) == phases(&mean)).collect();
    for (term, ps) in mean.terms_ps.iter_mut().enumerate() {
        *ps = timed.iter().map(|times| times.terms_ps[term] / timed.len() as u64).sum();
    }
    for at in ranks {
        let Candidate { view, work: Some(work), .. } = &mut nodes[*at] else { continue };
        if !work.times.knows_prefill {
            work.backlog_us = view.queued_us(&mean);
        }
        work.times = mean;
    }
}

/// Tells each rank among `nodes` of the others, and has all decode if one does. Comes after the roles are assigned. O(nodes).
pub fn link(nodes: &mut [Candidate]) {
    let running = |node: &Candidate| u64::from(node.view.load.running);
    for ranks in ranks(nodes).into_values() {
        let members = || ranks.iter().map(|at| &nodes[*at]);
        let sequences: u64 = members().map(running).sum();
        let busiest = members().filter_map(|node| node.work).max_by_key(|work| (work.token_us(0, 0), work.sequences));
        let is_full = members().any(|node| node.view.load.waiting > 0);
        let decodes = members().any(|node| node.view.usable && node.view.role == Role::Decode);
        for at in ranks {
            let node = &mut nodes[at];
            node.other_ranks = OtherRanks { sequences: sequences - running(node), busiest, is_full };
            // One sequence on a prefill group would wait for the prompts of all ranks, and shorten all their chunks.
            if std::mem::take(&mut node.lends) && decodes {
                node.view.role = Role::Decode;
            }
        }
    }
}
