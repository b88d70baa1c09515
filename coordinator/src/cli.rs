//! The coordinator's command line. A new flag is a field of [`Flags`].

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use millrace_api::options::ApiArgs;
use millrace_api::server::ServerArgs;
use millrace_control::route::policy::Policy;
use millrace_control::standby::ScaleToZero;
use millrace_options::parsers::{parse_block_tokens, parse_replica_host};
use millrace_telemetry::LogFormat;
use millrace_types::address::HostPort;
use millrace_types::layout::{Dtype, KvDtype};

use crate::models::ModelArgs;

/// A coordinator replica: keeps the cluster's state with its Raft peers, and serves the API.
#[derive(Parser, Clone, Debug)]
#[command(name = "coordinator", version, long_about = None)]
pub struct Flags {
    /// This replica's id; one of --peers, unless it joins
    #[arg(long, help_heading = "Cluster")]
    pub id: u64,
    /// This replica's name, which must end in "-ID" and match its certificate, unless that is a role certificate
    #[arg(long, help_heading = "Cluster")]
    pub name: String,
    /// The initial replicas and their QUIC addresses: 1=127.0.0.1:7001,2=127.0.0.1:7002. With --join, some current members, and this one
    /// if its address has changed. Once the Raft log exists, they are used only while there is no leader
    #[arg(long, value_delimiter = ',', value_parser = parse_replica_host, value_name = "ID=HOST:PORT", required = true)]
    #[arg(help_heading = "Cluster")]
    pub peers: Vec<(u64, HostPort)>,
    /// Join an existing cluster, after `millctl members add`
    #[arg(long, help_heading = "Cluster")]
    pub join: bool,
    /// QUIC address for other replicas, nodes and millctl
    #[arg(long, help_heading = "Cluster")]
    pub listen: SocketAddr,
    /// Address of the API; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:0", help_heading = "API")]
    pub http: SocketAddr,
    /// Directory of the Raft log; created if absent
    #[arg(long, help_heading = "Cluster")]
    pub dir: PathBuf,
    /// Directory of the certificates
    #[arg(long, help_heading = "Cluster")]
    pub certs: PathBuf,
    /// The cluster's name
    #[arg(long, help_heading = "Cluster")]
    pub cluster: String,
    /// Model directory, GGUF file or Hugging Face id. Its weights are read once, to be compared with the nodes'; a directory may lack them
    #[arg(long, required_unless_present = "serve", help_heading = "Model")]
    pub model: Option<PathBuf>,
    /// The name that clients use [default: from the id or path]
    #[arg(long, help_heading = "Model")]
    pub model_name: Option<String>,
    /// Data type of the nodes' weights and activations: bf16 (bfloat16, auto) or f32 (float32)
    #[arg(long, default_value = "bf16", help_heading = "Model")]
    pub dtype: Dtype,
    /// Data type of the KV cache, the same on every node: auto (as --dtype), bf16, int8 or f32
    #[arg(long, visible_alias = "kv-cache-dtype", env = "MILLRACE_KV_DTYPE", value_name = "TYPE", help_heading = "Model")]
    pub kv_dtype: Option<KvDtype>,
    /// Tokens per KV block, the same on every node: 16, 32, 64, 128 or 256
    #[arg(long, visible_alias = "block-size", default_value_t = 16, value_parser = parse_block_tokens, help_heading = "Model")]
    pub block_tokens: u16,
    /// Routing policy: auto, or a baseline: cache, round-robin, least-loaded, disaggregated (split), aggregated (whole). Under
    /// disaggregated, a request that has no usable pair of nodes runs aggregated and is reported as a fallback
    #[arg(long, default_value = "auto", value_parser = parse_policy, help_heading = "Cluster")]
    pub route: Policy,
    /// Serve a request that cannot meet the cluster's SLO after those that can, instead of refusing it with 429
    #[arg(long, env = "MILLRACE_SERVE_LATE", value_parser = clap::builder::BoolishValueParser::new(), help_heading = "Cluster")]
    pub serve_late: bool,
    /// Hold requests for a model without nodes for up to this many seconds while one starts, and be ready without nodes; 0 refuses them
    #[arg(long, env = "MILLRACE_SCALE_FROM_ZERO_TIMEOUT", default_value_t = 0, value_name = "SECONDS", help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=3600))]
    pub scale_from_zero_timeout: u64,
    /// With --scale-from-zero-timeout, recommend no nodes for a model that has been idle for this many seconds [default: 300]
    #[arg(long, env = "MILLRACE_SCALE_TO_ZERO_AFTER", value_name = "SECONDS", help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub scale_to_zero_after: Option<u64>,
    /// Replace a Raft leader that is silent for one to two times this many milliseconds; give all coordinators the same [default: 320]
    #[arg(long, env = "MILLRACE_ELECTION_TIMEOUT", value_name = "MS", help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u32).range(160..=2000))]
    pub election_timeout: Option<u32>,
    /// For a model without weights here, serve those of the nodes that have one of these names as their --rollout. New names move
    /// requests to new weights once all coordinators have them
    #[arg(long, env = "MILLRACE_ROLLOUT", value_name = "NAME,...", value_delimiter = ',', help_heading = "Cluster")]
    #[arg(value_parser = millrace_options::parsers::parse_rollout)]
    pub rollout: Vec<String>,
    /// How long a request waits for a node of the chosen weights while only other weights have nodes [default: 0]
    #[arg(long, env = "MILLRACE_WEIGHTS_TIMEOUT", value_name = "SECONDS", help_heading = "Cluster")]
    pub weights_timeout: Option<u32>,
    /// Cap on the mean rate of KV from one zone to another, in gigabits a second; 0 keeps KV in its zone [default: no cap]
    #[arg(long = "max-cross-zone-gbps", env = "MILLRACE_MAX_CROSS_ZONE_GBPS", value_name = "GBPS", help_heading = "Cluster")]
    #[arg(value_parser = millrace_options::parsers::parse_gbps)]
    pub cross_zone_bytes_per_s: Option<u64>,
    /// Seconds that running requests get to finish at shutdown; a failover proxy resumes the rest on another replica
    #[arg(long, default_value_t = 4, help_heading = "Process")]
    pub drain_seconds: u64,
    /// Stop when the parent process ends
    #[arg(long, help_heading = "Process")]
    pub exit_with_parent: bool,
    #[command(flatten, next_help_heading = "Model")]
    pub(crate) models: ModelArgs,
    /// Probes, HTTPS and the shutdown delay.
    #[command(flatten, next_help_heading = "API")]
    pub server: ServerArgs,
    /// CORS, and the tool call and reasoning parsers.
    #[command(flatten)]
    pub api: ApiArgs,
    /// Require an API key, and accept this file's keys (one per line) for the default tenant; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,
    /// Require a tenant's API key from the start, whatever the setting auth.required says
    #[arg(long)]
    pub require_api_key: bool,
    /// Keys (one per line) that open the live page at /ui from any address; reloaded when it changes
    #[arg(long, value_name = "FILE", env = "MILLRACE_ADMIN_KEY_FILE")]
    pub admin_key_file: Option<PathBuf>,
    /// Log format
    #[arg(long, default_value = "text", value_enum, help_heading = "Process")]
    pub log: LogFormat,
    /// With an empty --dir, bootstrap the cluster if all --peers are empty too; otherwise join it as a new Raft member, replacing any member of the same --name
    #[arg(long, conflicts_with = "join", help_heading = "Cluster")]
    pub auto_join: bool,
    /// With --auto-join, replicas whose --id is above this number join as learners: they serve the API, and do not vote
    #[arg(long, requires = "auto_join", value_name = "N", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Cluster")]
    pub voters: Option<u64>,
}

impl Flags {
    pub(crate) fn is_learner(&self, ordinal: u64) -> bool {
        self.voters.is_some_and(|voters| ordinal > voters)
    }

    pub(crate) fn scale_to_zero(&self) -> Option<ScaleToZero> {
        let idle_s = self.scale_to_zero_after.unwrap_or(300);
        ScaleToZero::new(Duration::from_secs(self.scale_from_zero_timeout), Duration::from_secs(idle_s))
    }
}

pub(crate) fn parse_policy(text: &str) -> Result<Policy, String> {
    let word = match text {
        "aggregated" => "whole",
        "disaggregated" => "split",
        word => word,
    };
    let expected = "expected auto, cache, round-robin, least-loaded, disaggregated (split) or aggregated (whole)";
    Policy::from_word(word).ok_or_else(|| expected.into())
}
