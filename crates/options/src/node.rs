//! The flags of a node's process and scheduler.

use std::net::SocketAddr;
use std::path::PathBuf;

use crate::parsers::{parse_block_tokens, parse_coordinator, parse_data_connections, parse_step_tokens};
use bytesize::ByteSize;
use clap::{Args, ValueEnum};
use millrace_telemetry::LogFormat;
use millrace_types::address::HostPort;
use millrace_types::layout::Dtype;

use crate::TierOptions;
use crate::declarations::with_defaults;
use crate::defaults::{CPU_STEP, PROMPT_STEP_MS, WAITING, step_help};
use crate::placement::{self, BindFlags};
use millrace_host::topology::Topology;

/// As `--model`: the model that the cluster serves, from its nodes.
pub const CLUSTER_MODEL: &str = "auto";

/// The values of `--kv-transport`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum KvTransport {
    /// Shared memory to the nodes of this host, and QUIC to all others
    Auto,
    /// QUIC to every node
    Quic,
}

/// The flags of a node's process and scheduler, for `#[command(flatten)]`.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    /// This node's name, which must be unique and match its certificate, unless that is a role certificate
    #[arg(long, help_heading = "Cluster")]
    pub name: String,
    /// The cluster's name
    #[arg(long, help_heading = "Cluster")]
    pub cluster: String,
    /// Keep this node's role. Otherwise the role is a preference, which the coordinator overrides when the load calls for it
    #[arg(long, env = "MILLRACE_PIN_ROLE", help_heading = "Cluster", value_parser = clap::builder::BoolishValueParser::new())]
    pub pin_role: bool,
    /// This node's site or availability zone. KV moves to another zone only when that is sooner
    #[arg(long, env = "MILLRACE_ZONE", value_name = "NAME", value_parser = millrace_types::message::parse_zone, help_heading = "Cluster")]
    pub zone: Option<String>,
    /// The rollout that this node belongs to. Coordinators without weights move to its weights once all of them have the same --rollout
    #[arg(long, env = "MILLRACE_ROLLOUT", value_name = "NAME", value_parser = crate::parsers::parse_rollout, help_heading = "Cluster")]
    pub rollout: Option<String>,
    /// QUIC address for other nodes, required if the coordinators are on other hosts; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:0", help_heading = "Network")]
    pub listen: SocketAddr,
    /// The address that other nodes dial, if it is not --listen, as behind NAT
    #[arg(long, value_name = "HOST:PORT", help_heading = "Network")]
    pub advertise: Option<HostPort>,
    /// UDP port of the data connections, which carry KV between nodes; 0 picks a free port
    #[arg(long = "data-port", alias = "lanes-port", value_name = "PORT", default_value_t = 0, help_heading = "Network")]
    pub lanes_port: u16,
    /// The port that other nodes dial, if it is not --data-port, as behind NAT
    #[arg(long = "advertise-data-port", alias = "advertise-lanes-port", value_name = "PORT", help_heading = "Network")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub advertise_lanes_port: Option<u16>,
    /// The coordinators' QUIC addresses, such as 10.0.0.1:7000,10.0.0.2:7000; the node learns the others from any of them
    #[arg(long, value_delimiter = ',', value_name = "[ID=]HOST:PORT", value_parser = parse_coordinator, help_heading = "Cluster")]
    #[arg(required = true)]
    pub coordinators: Vec<(u64, HostPort)>,
    /// Directory of the certificates
    #[arg(long, help_heading = "Cluster")]
    pub certs: PathBuf,
    /// Model directory, GGUF file or Hugging Face id; `auto` takes the cluster's model from its nodes
    #[arg(long, help_heading = "Model")]
    pub model: PathBuf,
    /// The name that clients use [default: from the id or path]
    #[arg(long, help_heading = "Model")]
    pub model_name: Option<String>,
    /// Neither fetch the model from other nodes nor send it to them
    #[arg(long, help_heading = "Model")]
    pub no_peer_weights: bool,
    /// How long a node that lacks its model waits for the coordinators or for a source, while no other node is downloading it
    #[arg(long, env = "MILLRACE_PEER_WEIGHTS_TIMEOUT", value_name = "SECONDS", default_value_t = 10, help_heading = "Model")]
    pub peer_weights_timeout: u32,
    /// Data type of weights and activations: bf16 (bfloat16, auto) or f32 (float32)
    #[arg(long, default_value = "bf16", help_heading = "Model")]
    pub dtype: Dtype,
    /// Tokens per KV block, the same on every node: 16, 32, 64, 128 or 256
    #[arg(long, visible_alias = "block-size", default_value_t = 16, value_parser = parse_block_tokens, help_heading = "KV cache")]
    pub block_tokens: u16,
    /// Blocks of a node's KV pool; on a GPU those on the device, where the default follows from its memory
    #[arg(long, visible_alias = "num-gpu-blocks-override", help_heading = "KV cache")]
    #[arg(default_value_t = 2048, value_parser = clap::value_parser!(u32).range(2..=16_777_216))]
    pub kv_blocks: u32,
    /// Allocate the KV pool at startup instead of on first use, so that a lack of memory shows at once
    #[arg(long, help_heading = "KV cache")]
    pub kv_populate: bool,
    /// Token budget of a step while sequences decode.
    #[arg(help = step_help("Token budget of a step while sequences decode", |step| step.tokens), help_heading = "Scheduler")]
    #[arg(long, value_name = "TOKENS", default_value_t = CPU_STEP.tokens, value_parser = parse_step_tokens)]
    pub step_tokens: u32,
    /// Target duration of a step in which nothing decodes: one prompt may then exceed --step-tokens, up to 2,048 tokens
    #[arg(long, default_value_t = PROMPT_STEP_MS, value_parser = clap::value_parser!(u32).range(0..=60_000))]
    #[arg(help_heading = "Scheduler")]
    pub prompt_step_ms: u32,
    /// End a node when a step makes no progress for this many seconds and for 20 times its predicted duration; 0 turns this off
    #[arg(long, env = "MILLRACE_STEP_TIMEOUT", value_name = "SECONDS", default_value_t = 30, help_heading = "Scheduler")]
    pub step_timeout: u32,
    /// End a node whose start makes no progress for this many seconds; 0 turns this off
    #[arg(long, env = "MILLRACE_STARTUP_TIMEOUT", value_name = "SECONDS", help_heading = "Scheduler")]
    #[arg(default_value_t = crate::defaults::STARTUP_TIMEOUT_S)]
    pub startup_timeout: u32,
    /// After SIGTERM, migrate or finish requests, the longest first, and write KV to storage for at most this many seconds
    #[arg(long, env = "MILLRACE_SHUTDOWN_TIMEOUT", default_value_t = 20, value_name = "SECONDS", help_heading = "Scheduler")]
    #[arg(value_parser = clap::value_parser!(u32).range(..=3600))]
    pub shutdown_timeout: u32,
    /// Most sequences that run at a time.
    #[arg(help = step_help("Most sequences that a node runs at a time", |step| step.sequences))]
    #[arg(long = "max-num-seqs", alias = "rows", value_name = "N", help_heading = "Scheduler")]
    #[arg(default_value_t = CPU_STEP.sequences, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub rows: u32,
    /// Most sequences that may wait on a node; more are refused
    #[arg(long, default_value_t = WAITING, value_parser = clap::value_parser!(u32).range(1..=65_536), help_heading = "Scheduler")]
    pub waiting: u32,
    /// Compute threads, for all ranks of the host; 0 takes one for each physical core
    #[arg(long, default_value_t = 0, help_heading = "Engine")]
    pub threads: usize,
    /// Give the same number to nodes that each use all cores of one machine; overlapping requests then run on one of them
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Engine")]
    pub core_group: Option<u64>,
    /// Hand KV over only when a prompt is computed, not layer by layer: to measure what that costs, and for nothing else
    #[arg(long, hide = true)]
    pub hand_over_after_prefill: bool,
    /// Stop when the parent process ends
    #[arg(long, help_heading = "Process")]
    pub exit_with_parent: bool,
    /// Log format
    #[arg(long, default_value = "text", value_enum, help_heading = "Process")]
    pub log: LogFormat,
    /// Serve /livez, /readyz and /metrics on this address, over plain HTTP
    #[arg(long, value_name = "IP:PORT", help_heading = "Process")]
    pub health: Option<SocketAddr>,
    /// QUIC connections that carry KV to each peer, 1 to 32; each has its own thread, socket and window [default: one per 4 cores, at most 4 per rank]
    #[arg(long, env = "MILLRACE_DATA_CONNECTIONS", value_name = "N", value_parser = parse_data_connections, help_heading = "Network")]
    pub data_connections: Option<usize>,
    /// Send and receive each QUIC packet of KV as one UDP datagram. Costs more CPU time at MTU 1500. Otherwise packets shrink only under loss
    #[arg(long, env = "MILLRACE_NO_KV_FRAGMENTS", help_heading = "Network", value_parser = clap::builder::BoolishValueParser::new())]
    pub no_kv_fragments: bool,
    /// How KV pages reach other nodes
    #[arg(long, env = "MILLRACE_KV_TRANSPORT", default_value = "auto", value_enum, help_heading = "Network")]
    pub kv_transport: KvTransport,
    /// A directory that the nodes of one host have in common, so that they share memory although their network namespaces differ
    #[arg(long, env = "MILLRACE_KV_SOCKET_DIR", value_name = "PATH", help_heading = "Network")]
    pub kv_socket_dir: Option<PathBuf>,
    /// Where the node keeps copies of adapters that were added at run time [default: $XDG_STATE_HOME/millrace/adapters/CLUSTER; under millctl, in its directory]
    #[arg(long, env = "MILLRACE_LORA_CACHE_DIR", value_name = "PATH", help_heading = "LoRA adapters")]
    pub lora_cache_dir: Option<PathBuf>,
    /// Size of --lora-cache-dir; an adapter that does not fit is read from its own directory
    #[arg(long, env = "MILLRACE_LORA_CACHE_SIZE", value_name = "SIZE", default_value = "10GiB", help_heading = "LoRA adapters")]
    pub lora_cache_size: ByteSize,
    /// Storage tiers.
    #[command(flatten, next_help_heading = "Storage tiers")]
    pub tiers: TierOptions,
    /// Where the process has placed its ranks.
    #[arg(skip)]
    pub placement: placement::Report,
}

impl NodeFlags {
    /// Threads of the engine.
    #[must_use]
    pub fn threads(&self) -> usize {
        match self.threads {
            0 => BindFlags::default().placer(Topology::of_process()).cpu_ranks(1).map_or(1, |ranks| ranks[0].threads),
            threads => threads,
        }
    }
}

impl Default for NodeFlags {
    /// The required flags have placeholders. The environment is not read.
    fn default() -> Self {
        with_defaults(&["--name=", "--cluster=", "--certs=.", "--model=.", "--coordinators=127.0.0.1:1"])
    }
}
