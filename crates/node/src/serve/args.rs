//! Turns a node's flags, which `millrace-options` declares, into its endpoint and its configuration.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use millrace_core::batch::BatchConfig;
use millrace_core::ids::ReplicaId;
use millrace_core::message::{ModelIdentity, Role};
use millrace_core::node::RoleSetup;
use millrace_net::args::number_coordinators;
pub use millrace_net::args::{parse_block_tokens, parse_replica};
pub use millrace_options::{NodeFlags, TierOptions};

use super::Config;
#[allow(deprecated)]
pub use super::compat::NodeArgs;
use crate::endpoint::{Endpoint, EndpointConfig};
use crate::pki::Identity;

/// The end of a node's help. Every released flag keeps a line of its own, for scripts that read the help.
pub const OLDER_NAMES: &str = "Older names:
      --rows                  Same as --max-num-seqs
      --lanes-port            Same as --data-port
      --advertise-lanes-port  Same as --advertise-data-port";

/// Binds the node's ports. Must be called on a tokio runtime.
pub(super) fn bind(flags: &NodeFlags, role: Role, identity: Identity) -> Result<Endpoint> {
    let identity = identity.named(&flags.name)?;
    let (me, cluster, name) = (&identity.me, &flags.cluster, &flags.name);
    let fits = (me.role, &me.cluster, &me.name) == (role, cluster, name);
    ensure!(fits, "the certificate is for {}/{me}, not for {cluster}/{} {name}", me.cluster, role.as_str());
    let replicas: BTreeSet<u64> = number_coordinators(&flags.coordinators).map(|(id, _)| id).collect();
    ensure!(replicas.len() == flags.coordinators.len(), "--coordinators names a replica twice");
    let dialed = flags.advertise.clone().unwrap_or(flags.listen.into());
    ensure!(!dialed.is_unspecified(), "{dialed} is not an address that other nodes can dial; set --advertise");
    let (lanes_port, lanes_advertise) = (flags.lanes_port, flags.advertise_lanes_port);
    let mut default = EndpointConfig::default();
    if flags.no_kv_fragments {
        default.datagram_max = millrace_net::lane::UNFRAGMENTED_DATAGRAM_MAX;
    }
    let config = EndpointConfig { lanes: flags.data_connections.unwrap_or(default.lanes), lanes_port, lanes_advertise, ..default };
    Ok(Endpoint::bind(flags.listen, identity, config)?)
}

/// The node's configuration for a model of `positions` tokens of context.
pub(super) fn config(flags: &NodeFlags, model: ModelIdentity, positions: usize) -> Config {
    let batch = BatchConfig {
        block_tokens: model.layout.block_tokens,
        slots: flags.kv_blocks,
        step_tokens_max: flags.step_tokens,
        prompt_step_us: u64::from(flags.prompt_step_ms) * 1_000,
        rows_max: flags.rows,
        context_max: u32::try_from(positions).unwrap_or(u32::MAX),
        headroom_blocks: 1,
        waiting_max: flags.waiting,
        fingerprint: model.fingerprint(),
    };
    let coordinators = number_coordinators(&flags.coordinators).map(|(id, address)| (ReplicaId(id), address)).collect();
    let (by_layer, step_timeout_us) = (!flags.hand_over_after_prefill, u64::from(flags.step_timeout) * 1_000_000);
    let mut roles = RoleSetup::default();
    (roles.pinned, roles.core_group) = (flags.pin_role, flags.core_group.unwrap_or(0));
    let shutdown_timeout_us = u64::from(flags.shutdown_timeout) * 1_000_000;
    Config {
        advertise: flags.advertise.clone(),
        coordinators,
        model,
        batch,
        by_layer,
        step_timeout_us,
        shutdown_timeout_us,
        roles: Some(roles),
        zone: flags.zone.clone().unwrap_or_default(),
    }
}
