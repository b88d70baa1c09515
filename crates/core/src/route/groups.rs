//! The ranks of a data-parallel group as candidates. Each has its own KV and load, but they step together: a prompt on one holds up the
//! sequences of all, and no rank is spared the others' prompts by a role of its own.

use alloc::collections::BTreeMap;

use super::Candidate;
use crate::message::{Role, Work};

/// The other ranks of a candidate's group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OtherRanks {
    /// Sequences that decode on them.
    pub sequences: u64,
    /// The work of the group's rank with the most sequences, which sets the pace.
    pub(super) busiest: Option<Work>,
}

impl OtherRanks {
    /// Of a node outside any group.
    pub const NONE: Self = Self { sequences: 0, busiest: None };
}

/// Tells each rank among `nodes` of the others, and has all decode if one does. Comes after the roles are assigned. O(nodes).
pub fn link(nodes: &mut [Candidate]) {
    let running = |node: &Candidate| u64::from(node.view.load.running) + u64::from(node.view.inflight_sequences);
    let mut groups = BTreeMap::new();
    for (group, node) in nodes.iter().filter_map(|node| Some((node.group?, node))) {
        let (all, decodes) = groups.entry(group).or_insert((OtherRanks::NONE, false));
        all.sequences += running(node);
        all.busiest = all.busiest.into_iter().chain(node.work).max_by_key(|work| work.sequences);
        *decodes |= node.view.usable && node.view.role == Role::Decode;
    }
    for node in nodes {
        let Some(&(all, decodes)) = node.group.and_then(|group| groups.get(&group)) else { continue };
        node.other_ranks = OtherRanks { sequences: all.sequences - running(node), ..all };
        if decodes && node.lends {
            (node.view.role, node.lends) = (Role::Decode, false);
        }
    }
}
