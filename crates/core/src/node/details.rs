//! What a node tells coordinators that it can do. Processes and simulators both send this, so they run the same nodes.

use super::{Node, NodeSetup};
use crate::message::{Capabilities, NodeDetails};

/// The part that is settled before the node is made.
pub(super) fn of_setup(setup: &NodeSetup) -> NodeDetails {
    let (mut details, mut capabilities) = (NodeDetails::default(), Capabilities::default());
    capabilities.images = setup.encodes_images;
    capabilities.max_lora_rank = setup.max_lora_rank;
    capabilities.max_model_len = setup.batch.context_max;
    details.capabilities = Some(capabilities);
    details.reports_cache_use = true;
    details.takes_queue_reports = true;
    details.takes_background = true;
    details.keeps_states = setup.windows.is_some();
    details.zone.clone_from(&setup.zone);
    details
}

impl Node {
    /// Its abilities and its zone. The driver adds what only it and the engine know, and sends that to each coordinator before
    /// [`NodeInput::UplinkUp`](super::NodeInput::UplinkUp).
    #[must_use]
    pub fn details(&self) -> NodeDetails {
        let mut details = self.details.clone();
        // The target of a live migration fetches its blocks.
        details.live_migration = self.stores.is_enabled();
        details.kv_offload = self.batch.kv_offload();
        if let Some(capabilities) = &mut details.capabilities {
            capabilities.context_tokens = self.batch.context_max();
        }
        details
    }
}
