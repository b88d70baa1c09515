//! Turns a node's flags, which `millrace-options` declares, into its endpoint and its configuration.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use millrace_adapters::Copies;
use millrace_options::NodeFlags;
use millrace_options::parsers::number_coordinators;
use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::RoleSetup;
use millrace_types::ids::ReplicaId;
use millrace_types::message::{ModelIdentity, Role};

use super::Config;
use millrace_net::endpoint::{Endpoint, EndpointConfig};
use millrace_net::pki::Identity;

/// The end of a node's help. Every documented flag has a line of its own, for scripts that read the help.
pub const OLDER_NAMES: &str = "Older names:
      --rows                  Same as --max-num-seqs
      --lanes-port            Same as --data-port
      --advertise-lanes-port  Same as --advertise-data-port";

/// A coordinator whose name takes longer to resolve may be on this host.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses a node on loopback whose coordinators are all on other hosts, since it dials them from the address that it listens on.
pub(super) async fn check_listen(flags: &NodeFlags) -> Result<()> {
    if !flags.listen.ip().is_loopback() {
        return Ok(());
    }
    let Some((_, first)) = flags.coordinators.first() else { return Ok(()) };
    for (_, coordinator) in &flags.coordinators {
        let resolved =
            tokio::time::timeout(RESOLVE_TIMEOUT, millrace_net::address::resolve(coordinator, Ipv6Addr::UNSPECIFIED.into())).await;
        if !matches!(resolved, Ok(Ok(addresses)) if addresses.iter().all(is_on_another_host)) {
            return Ok(());
        }
    }
    bail!(
        "--listen is {}, which cannot reach the coordinator {first} on another host; set --listen to this host's address, such as \
         --listen 10.0.0.21:7000",
        flags.listen
    )
}

/// Only an address of this host can be bound.
fn is_on_another_host(address: &SocketAddr) -> bool {
    let ip = address.ip().to_canonical();
    !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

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
    let has_unused_dir = flags.kv_socket_dir.is_some() && flags.kv_transport == millrace_options::KvTransport::Quic;
    ensure!(!has_unused_dir, "--kv-socket-dir is for shared memory, which --kv-transport quic turns off");
    let (lanes_port, lanes_advertise) = (flags.lanes_port, flags.advertise_lanes_port);
    let mut default = EndpointConfig::default();
    if flags.no_kv_fragments {
        default.datagram_max = millrace_net::lane::UNFRAGMENTED_DATAGRAM_MAX;
    }
    let config = EndpointConfig { lanes: flags.data_connections.unwrap_or(default.lanes), lanes_port, lanes_advertise, ..default };
    let endpoint = Endpoint::bind(flags.listen, identity, config)?;

    if flags.kv_transport == millrace_options::KvTransport::Auto {
        let dir = flags.kv_socket_dir.clone();
        let shown = dir.clone().unwrap_or_default();
        endpoint
            .share_memory(dir)
            .with_context(|| format!("--kv-socket-dir {}: cannot bind a Unix socket there", shown.display()))?;
    }
    Ok(endpoint)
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
    let roles = RoleSetup { pinned: flags.pin_role, core_group: flags.core_group.unwrap_or(0) };
    let shutdown_timeout_us = u64::from(flags.shutdown_timeout) * 1_000_000;
    Config {
        advertise: flags.advertise.clone(),
        coordinators,
        model,
        batch,
        by_layer,
        placement: flags.placement.clone(),
        step_timeout_us,
        shutdown_timeout_us,
        roles,
        zone: flags.zone.clone().unwrap_or_default(),
        rollout: flags.rollout.clone().unwrap_or_default(),
        adapter_copies: Copies::of_node(flags.lora_cache_dir.clone(), flags.lora_cache_size, &flags.cluster).into(),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: NodeFlags,
    }

    async fn refusal(flags: &str) -> Option<String> {
        let line = format!("node --name n --cluster c --certs . --model . {flags}");
        check_listen(&Line::parse_from(line.split(' ')).flags).await.err().map(|error| error.to_string())
    }

    /// No host has the addresses that RFC 5737 keeps for examples, and the check sends nothing.
    #[tokio::test]
    async fn a_node_on_loopback_is_refused_only_if_no_coordinator_is_on_its_host() {
        let refused = refusal("--coordinators 203.0.113.1:7000,203.0.113.2:7000").await.unwrap();
        assert!(refused.contains("set --listen") && refused.contains("203.0.113.1:7000"), "{refused}");
        for served in ["203.0.113.1:7000 --listen 0.0.0.0:0", "203.0.113.1:7000,127.0.0.1:7000", "localhost:7000"] {
            assert_eq!(refusal(&format!("--coordinators {served}")).await, None);
        }
    }
}
