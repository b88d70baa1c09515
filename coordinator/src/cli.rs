//! The coordinator's command line. A new flag is a field of [`Flags`].

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Parser;
use millrace_api::options::ApiArgs;
use millrace_api::server::ServerArgs;
use millrace_core::layout::{Dtype, KvDtype};
use millrace_core::route::policy::Policy;
use millrace_net::address::HostPort;
use millrace_net::args::{parse_block_tokens, parse_replica_host};
use millrace_net::telemetry::LogFormat;

#[allow(deprecated)]
pub use crate::compat::cli::{Cli, Options};
use crate::models::ModelArgs;

/// A replica of the Millrace coordinator: keeps the cluster's state with its peers and serves the OpenAI API.
#[derive(Parser, Clone, Debug)]
#[command(name = "coordinator", version, long_about = None)]
#[non_exhaustive]
pub struct Flags {
    /// This replica's number, one of --peers unless it joins
    #[arg(long)]
    pub id: u64,
    /// This replica's name, as its certificate says unless that is a role certificate; must end in "-" and the number, so that replicas know each other
    #[arg(long)]
    pub name: String,
    /// The first replicas and where their QUIC endpoints listen: 1=127.0.0.1:7001,2=127.0.0.1:7002; for one that joins, some
    /// that there are, and itself when its address is another than the operator said. Once the log exists, it knows better; without a
    /// leader these are tried too
    #[arg(long, value_delimiter = ',', value_parser = parse_replica_host, value_name = "ID=HOST:PORT", required = true)]
    pub peers: Vec<(u64, HostPort)>,
    /// Join a cluster that there is, as a member that an operator has added, and learn everything from its leader
    #[arg(long)]
    pub join: bool,
    /// Where this replica's QUIC endpoint listens
    #[arg(long)]
    pub listen: SocketAddr,
    /// Where the OpenAI API listens; port 0 takes a free one
    #[arg(long, default_value = "127.0.0.1:0")]
    pub http: SocketAddr,
    /// Folder of the replicated log; created if absent
    #[arg(long)]
    pub dir: PathBuf,
    /// Folder of the certificates
    #[arg(long)]
    pub certs: PathBuf,
    /// The cluster's name
    #[arg(long)]
    pub cluster: String,
    /// Model directory, GGUF file or Hugging Face id. Its weights are read once, to be compared with the nodes'; a directory may lack them
    #[arg(long, required_unless_present = "serve")]
    pub model: Option<PathBuf>,
    /// The model's public name; from the path if absent
    #[arg(long)]
    pub model_name: Option<String>,
    /// Element type of the nodes' weights and activations, bf16 or f32; and of cached KV where --kv-dtype does not say another
    #[arg(long, default_value = "bf16")]
    pub dtype: Dtype,
    /// What keys and values are cached as, the same on every node: bf16, int8 or f32; as --dtype says if absent
    #[arg(long, env = "MILLRACE_KV_DTYPE", value_name = "TYPE")]
    pub kv_dtype: Option<KvDtype>,
    /// Tokens of one block, a power of two from 16 to 128, the same on every node
    #[arg(long, default_value_t = 16, value_parser = parse_block_tokens)]
    pub block_tokens: u16,
    /// How requests are placed: auto; or a simpler rule, to compare with: cache, round-robin, least-loaded, split, whole. Under split, a request
    /// that has no usable pair of nodes runs aggregated and is reported as a fallback
    #[arg(long, default_value = "auto", value_parser = parse_policy)]
    pub route: Policy,
    /// Seconds that running requests have to end when this replica is stopped; those that are left are a front's to take elsewhere
    #[arg(long, default_value_t = 4)]
    pub drain_seconds: u64,
    /// Stop when the parent process ends
    #[arg(long)]
    pub exit_with_parent: bool,
    #[command(flatten)]
    pub(crate) models: ModelArgs,
    /// Probes, HTTPS and the shutdown delay.
    #[command(flatten)]
    pub server: ServerArgs,
    /// CORS, and the tool call and reasoning parsers.
    #[command(flatten)]
    pub api: ApiArgs,
    /// Require an API key, and accept this file's keys (one per line) for the default tenant; reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub api_key_file: Option<PathBuf>,
    /// Keys (one per line) that open the live page at /ui from any address; reloaded when it changes
    #[arg(long, value_name = "FILE", env = "MILLRACE_ADMIN_KEY_FILE")]
    pub admin_key_file: Option<PathBuf>,
    /// Log format
    #[arg(long, default_value = "text", value_enum)]
    pub log: LogFormat,
    /// With an empty --dir, bootstrap the cluster if all --peers are empty too; otherwise join it as a new Raft member, replacing any member of the same --name
    #[arg(long, conflicts_with = "join")]
    pub auto_join: bool,
}

pub(crate) fn parse_policy(text: &str) -> Result<Policy, String> {
    Policy::from_word(text).ok_or_else(|| format!("expected one of {}", Policy::WORDS.map(|(word, _)| word).join(", ")))
}
