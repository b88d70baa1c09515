//! What a node tells coordinators that it can do. Processes and simulators both send this, so they run the same nodes.

use millrace_types::message::{Capabilities, NodeDetails};

use super::{Node, NodeSetup};

/// The part that is settled before the node is made.
pub(super) fn of_setup(setup: &NodeSetup) -> NodeDetails {
    let capabilities = Capabilities {
        images: setup.encodes_images,
        max_lora_rank: setup.max_lora_rank,
        max_model_len: setup.batch.context_max,
        ..Capabilities::default()
    };
    NodeDetails {
        capabilities: Some(capabilities),
        keeps_states: setup.windows.is_some(),
        zone: setup.zone.clone(),
        ..NodeDetails::default()
    }
}

impl Node {
    /// Its abilities and its zone. The driver adds what only it and the engine know, and sends that to each coordinator before
    /// [`NodeInput::UplinkUp`](super::NodeInput::UplinkUp).
    #[must_use]
    pub fn details(&self) -> NodeDetails {
        let mut details = self.details.clone();
        details.kv_offload = self.batch.kv_offload();
        if let Some(capabilities) = &mut details.capabilities {
            capabilities.context_tokens = self.batch.context_max();
        }
        details
    }
}
