//! What a node lends its storage objects for one call.
//!
//! They form layers: `Stores`, then `Loader`, then `FetchServer`. Each may call only those before it, and none may call the node.
//! So a call into one of them cannot come back to it, and what concerns the rest of the node is returned.

use alloc::collections::{BTreeMap, VecDeque};

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Generation, ReplicaId, Time};
use millrace_types::message::{BlockOp, Frame};

use super::NodeOutput;
use super::geometry::Geometry;
use super::paths::Paths;
use super::peers::Peers;
use super::rates::Rates;
use super::upkeep::Upkeep;
use super::uplinks::Uplinks;
use crate::batch::Batch;

pub(super) struct Context<'a> {
    pub now: Time,
    /// This node's name.
    pub name: &'a str,
    pub geometry: &'a Geometry,
    /// The attempts that have not ended, and their gateways.
    pub gateways: &'a BTreeMap<AttemptId, ReplicaId>,
    /// Whether a gateway has asked why blocks leave the cache.
    pub reports_losses: bool,
    pub batch: &'a mut Batch,
    pub peers: &'a mut Peers,
    pub paths: &'a mut Paths,
    pub rates: &'a mut Rates,
    pub uplinks: &'a mut Uplinks,
    pub upkeep: &'a mut Upkeep,
    /// The last generation that a gate was given, here or for a KV transfer.
    pub generation: &'a mut Generation,
    /// Set when blocks come or go that the scheduler may be waiting for.
    pub step_due: &'a mut bool,
    pub effects: &'a mut VecDeque<NodeOutput>,
}

impl Context<'_> {
    pub fn send(&mut self, link: LinkNo, frame: Frame) {
        self.effects.push_back(NodeOutput::Send(link, frame));
    }

    /// Tells the KV index. Before the node has joined there is nothing to tell, because its first snapshot has all blocks.
    pub fn announce(&mut self, ops: impl IntoIterator<Item = BlockOp>) {
        if let Some(publisher) = &mut self.uplinks.publisher {
            for op in ops {
                publisher.push(self.now, op);
            }
        }
    }
}
