//! The command line that prefill and decode nodes share, parsed once into values that cannot be wrong.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use millrace_core::batch::BatchConfig;
use millrace_core::ids::ReplicaId;
use millrace_core::layout::Dtype;
use millrace_core::message::{ModelIdentity, Role};
use millrace_net::address::HostPort;
pub use millrace_net::args::{parse_block_tokens, parse_replica};
use millrace_net::args::{parse_data_connections, parse_replica_host};

use super::Config;
#[allow(deprecated)]
pub use super::compat::NodeArgs;
pub use super::storage::options::TierOptions;
use crate::endpoint::{Endpoint, EndpointConfig};
use crate::pki::Identity;
use crate::telemetry::LogFormat;

/// All flags of a node, for `#[command(flatten)]`.
#[derive(Args, Clone, Debug)]
#[non_exhaustive]
pub struct NodeFlags {
    /// This node's name, unique in the cluster; its certificate says the same, unless it is a role certificate
    #[arg(long)]
    pub name: String,
    /// The cluster's name
    #[arg(long)]
    pub cluster: String,
    /// Where this node's QUIC endpoint listens; port 0 takes a free one
    #[arg(long, default_value = "127.0.0.1:0")]
    pub listen: SocketAddr,
    /// Where other nodes reach it, if not at --listen: behind a translated or relayed address
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<HostPort>,
    /// UDP port for KV beside --listen, to be open between nodes; 0 takes a free one
    #[arg(long, default_value_t = 0)]
    pub lanes_port: u16,
    /// The port at which other nodes reach --lanes-port, if another: behind a translated or relayed address
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub advertise_lanes_port: Option<u16>,
    /// All coordinator replicas: 1=127.0.0.1:7001,2=127.0.0.1:7002
    #[arg(long, value_delimiter = ',', value_name = "ID=HOST:PORT", value_parser = parse_replica_host, required = true)]
    pub coordinators: Vec<(u64, HostPort)>,
    /// Folder of the certificates
    #[arg(long)]
    pub certs: PathBuf,
    /// Model directory, GGUF file or Hugging Face id
    #[arg(long)]
    pub model: PathBuf,
    /// The model's public name; from the path if absent
    #[arg(long)]
    pub model_name: Option<String>,
    /// Element type of weights and activations, bf16 or f32; and of cached KV where --kv-dtype does not say another
    #[arg(long, default_value = "bf16")]
    pub dtype: Dtype,
    /// Tokens of one block, a power of two from 16 to 128, the same on every node
    #[arg(long, default_value_t = 16, value_parser = parse_block_tokens)]
    pub block_tokens: u16,
    /// Blocks that the KV pool can hold; on a GPU those on the device, where the default follows from its memory
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u32).range(2..=4_194_304))]
    pub kv_blocks: u32,
    /// Take the memory of the KV pool at the start, not as it is first used: the first requests are faster, and memory that is not there is missed at once
    #[arg(long)]
    pub kv_populate: bool,
    /// Prompt tokens computed in one step
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub step_tokens: u32,
    /// How long a step may take in which nothing decodes, in milliseconds: one prompt may have more tokens in it than `--step-tokens`, 2,048 at most
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    pub prompt_step_ms: u32,
    /// Exit when a step makes no progress for this many seconds and for 20 times its predicted duration; 0 turns this off
    #[arg(long, env = "MILLRACE_STEP_TIMEOUT", value_name = "SECONDS", default_value_t = 30)]
    pub step_timeout: u32,
    /// Sequences computed at a time
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub rows: u32,
    /// Sequences that may wait; one more is refused
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub waiting: u32,
    /// Threads of the engine; 0 takes all processors
    #[arg(long, default_value_t = 0)]
    pub threads: usize,
    /// Hand KV over only when a prompt is computed, not layer by layer: to measure what that costs, and for nothing else
    #[arg(long, hide = true)]
    pub hand_over_after_prefill: bool,
    /// Stop when the parent process ends
    #[arg(long)]
    pub exit_with_parent: bool,
    /// How log lines look
    #[arg(long, default_value = "text", value_enum)]
    pub log: LogFormat,
    /// Serve /livez, /readyz and /metrics on this address, over plain HTTP
    #[arg(long, value_name = "IP:PORT")]
    pub health: Option<SocketAddr>,
    /// QUIC connections that carry KV to each peer, 1 to 8; each has its own thread, socket and window [default: one per 4 cores, at most 4]
    #[arg(long, env = "MILLRACE_DATA_CONNECTIONS", value_name = "N", value_parser = parse_data_connections)]
    pub data_connections: Option<usize>,
    /// Storage tiers.
    #[command(flatten)]
    pub tiers: TierOptions,
}

impl NodeFlags {
    /// Threads of the engine.
    #[must_use]
    pub fn threads(&self) -> usize {
        match self.threads {
            0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            threads => threads,
        }
    }

    /// Binds the node's ports. Must be called on a tokio runtime.
    pub(super) fn bind(&self, role: Role, identity: Identity) -> Result<Endpoint> {
        let identity = identity.named(&self.name)?;
        let (me, cluster, name) = (&identity.me, &self.cluster, &self.name);
        let fits = (me.role, &me.cluster, &me.name) == (role, cluster, name);
        ensure!(fits, "the certificate is for {}/{me}, not for {cluster}/{} {name}", me.cluster, role.as_str());
        let replicas: BTreeSet<u64> = self.coordinators.iter().map(|(id, _)| *id).collect();
        ensure!(replicas.len() == self.coordinators.len(), "--coordinators names a replica twice");
        let dialed = self.advertise.clone().unwrap_or(self.listen.into());
        ensure!(!dialed.is_unspecified(), "{dialed} is no address that other nodes can dial; say --advertise");
        let (lanes_port, lanes_advertise) = (self.lanes_port, self.advertise_lanes_port);
        let default = EndpointConfig::default();
        let config =
            EndpointConfig { lanes: self.data_connections.unwrap_or(default.lanes), lanes_port, lanes_advertise, ..default };
        Ok(Endpoint::bind(self.listen, identity, config)?)
    }

    /// The node's configuration for a model of `positions` tokens of context.
    pub(super) fn config(&self, model: ModelIdentity, positions: usize) -> Config {
        let batch = BatchConfig {
            block_tokens: model.layout.block_tokens,
            slots: self.kv_blocks,
            step_tokens_max: self.step_tokens,
            prompt_step_us: u64::from(self.prompt_step_ms) * 1_000,
            rows_max: self.rows,
            context_max: u32::try_from(positions).unwrap_or(u32::MAX),
            headroom_blocks: 1,
            waiting_max: self.waiting,
            fingerprint: model.fingerprint(),
        };
        let coordinators = self.coordinators.iter().map(|(id, address)| (ReplicaId(*id), address.clone())).collect();
        let (by_layer, step_timeout_us) = (!self.hand_over_after_prefill, u64::from(self.step_timeout) * 1_000_000);
        Config { advertise: self.advertise.clone(), coordinators, model, batch, by_layer, step_timeout_us }
    }
}
