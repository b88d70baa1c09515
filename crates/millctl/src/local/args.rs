//! The command line of `millctl local up` and `millctl serve`. They differ only in their defaults, which `serve` sets.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

use clap::Parser;
use clap::builder::{ArgPredicate, NonEmptyStringValueParser};
use millrace_api::options::ApiArgs;
use millrace_api::server::ServerArgs;
use millrace_checkpoint::HfOverrides;
use millrace_checkpoint::hub::Requirements;
use millrace_options::FromNode;
use millrace_options::flags::{ChatTemplateSource, ModelFlags};
use millrace_types::layout::{Dtype, KvDtype};
use millrace_types::message::Role;

use super::hosts::HostArgs;
use super::join;
use super::keys::KeyArgs;
use super::more_models::{FetchedModel, ModelArg};
use super::node_args::NodeArgs;

#[derive(Parser, Clone, Debug)]
#[command(args_override_self = true, next_help_heading = "Model")]
#[command(
    after_help = "Example:\n  millctl local up --model model.gguf --coordinators 3 --prefill 2 --decode 2 --http 127.0.0.1:8080"
)]
pub struct UpArgs {
    /// Model directory, GGUF file or Hugging Face id (ORG/NAME[:QUANTIZATION][@REVISION])
    #[arg(long)]
    pub model: PathBuf,
    /// Also serve this model, on one node of its own. Repeat for several. The options are dtype, kv-dtype, block-tokens,
    /// max-model-len and chat-template
    #[arg(long = "serve", value_name = "[NAME=]MODEL[,OPTION=VALUE...]")]
    pub more_models: Vec<ModelArg>,
    #[arg(skip)]
    pub fetched_models: Vec<FetchedModel>,
    /// The name that clients use (default: the Hugging Face id, or the last part of the path)
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), conflicts_with = "served_model_name")]
    pub model_name: Option<String>,
    #[command(flatten)]
    pub served: ModelFlags,
    #[arg(from_node = "dtype")]
    pub dtype: Dtype,
    #[arg(from_node_with_env = "kv-dtype")]
    pub kv_dtype: Option<KvDtype>,
    #[arg(from_node = "block-tokens", long = "block-size", alias = None, alias = "block-tokens")]
    pub block_size: u16,
    /// Jinja chat template in place of the model's: a file, or the template itself
    #[arg(long, value_name = "FILE|TEXT")]
    pub chat_template: Option<ChatTemplateSource>,
    #[arg(from_node = "hf-overrides", help = "JSON of fields that replace those of the model's config.json")]
    pub hf_overrides: Option<HfOverrides>,
    /// Taken for a GGUF model, whose own tokenizer is used, and where it names the model
    #[arg(long, hide = true)]
    pub tokenizer: Option<PathBuf>,
    /// Refuse a checkpoint that is not quantized already
    #[arg(long, hide = true, value_parser = ["fp8"])]
    pub quantization: Option<String>,

    /// Address of the API; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:8080", value_name = "HOST:PORT", value_parser = parse_address, help_heading = "API")]
    pub http: SocketAddr,
    /// Host of the API, in place of that of --http
    #[arg(long, value_parser = parse_host, conflicts_with = "http", help_heading = "API")]
    pub host: Option<IpAddr>,
    /// Port of the API, in place of that of --http
    #[arg(long, conflicts_with = "http", help_heading = "API")]
    pub port: Option<u16>,
    #[command(flatten, next_help_heading = "API")]
    pub keys: KeyArgs,
    #[command(flatten, next_help_heading = "API")]
    pub api: ApiArgs,
    /// Serve the API over HTTPS with this PEM certificate chain; reloaded when it changes
    #[arg(long, visible_alias = "ssl-certfile", value_name = "FILE", requires = "tls_key", help_heading = "API")]
    pub tls_cert: Option<PathBuf>,
    /// The PEM private key of --tls-cert
    #[arg(long, visible_alias = "ssl-keyfile", value_name = "FILE", requires = "tls_cert", help_heading = "API")]
    pub tls_key: Option<PathBuf>,

    /// Number of coordinator replicas
    #[arg(long, visible_alias = "num-coordinators", default_value_t = 3, value_name = "N", help_heading = "Cluster")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=7))]
    pub coordinators: u16,
    /// Number of prefill nodes
    #[arg(long, default_value = "2", value_name = "N", value_parser = clap::value_parser!(u16).range(0..=64))]
    #[arg(help_heading = "Cluster")]
    pub prefill: Option<u16>,
    /// Number of decode nodes, which also run aggregated requests
    #[arg(long, default_value = "2", value_name = "N", help_heading = "Cluster")]
    #[arg(default_value_if("data_parallel_size", ArgPredicate::IsPresent, "1"))]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=64))]
    pub decode: Option<u16>,
    /// Routing policy: auto, or a baseline: cache, round-robin, least-loaded, disaggregated (split), aggregated (whole)
    #[arg(long, default_value = "auto", value_name = "POLICY", help_heading = "Cluster")]
    pub route: String,
    /// Serve a request that cannot meet the cluster's SLO after those that can, instead of refusing it with 429
    #[arg(long, help_heading = "Cluster")]
    pub serve_late: bool,
    /// Cap on the mean rate of KV from one zone to another, in gigabits a second; 0 keeps KV in its zone [default: no cap]
    #[arg(long = "max-cross-zone-gbps", value_name = "GBPS", value_parser = millrace_options::parsers::parse_gbps, help_heading = "Cluster")]
    pub cross_zone_bytes_per_s: Option<u64>,
    /// Let other machines join at this address of this machine, and print the command for them. Takes TCP port PORT, and a UDP port for
    /// each coordinator from PORT on [default port: 7400]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = join::parse_listen, help_heading = "Cluster")]
    pub listen: Option<SocketAddr>,
    /// Directory for certificates, logs and state [default: a temporary one; with --listen, one under $XDG_STATE_HOME]
    #[arg(long, help_heading = "Cluster")]
    pub dir: Option<PathBuf>,
    /// Start with empty state, and delete it on exit; kept state is neither used nor deleted
    #[arg(long, conflicts_with = "dir", help_heading = "Cluster")]
    pub temporary_state: bool,
    /// Whether the default directory outlasts the process.
    #[arg(skip)]
    pub keeps_state: bool,
    #[command(flatten, next_help_heading = "Several hosts")]
    pub hosts: HostArgs,

    #[command(flatten)]
    pub nodes: NodeArgs,
    #[arg(from_node = "checksum-engine")]
    pub checksum_engine: Option<u64>,
}

impl UpArgs {
    /// Where the API listens.
    pub fn address(&self) -> SocketAddr {
        SocketAddr::new(self.host.unwrap_or(self.http.ip()), self.port.unwrap_or(self.http.port()))
    }

    /// The numbers of prefill and of decode nodes. Where none is given, the nodes fill the GPUs; a CPU gets one decode node, so that the
    /// weights are loaded once and every request has all cores.
    pub fn layout(&self) -> (u16, u16) {
        if self.nodes.hosts > 1 {
            return (0, 1);
        }
        let (gpus, sizes) = (self.nodes.devices.gpus(), self.nodes.ranks());
        // Each further model takes a GPU.
        let gpus = gpus.saturating_sub(self.more_models.len() as u16);
        let unlike = u16::from(self.nodes.names_both_sizes());
        let third = if self.decode.is_some() { 0 } else { gpus / 3 / sizes.prefill };
        let prefill = self.prefill.unwrap_or(third.max(unlike));
        let rest = gpus.saturating_sub(prefill.saturating_mul(sizes.prefill)) / sizes.decode;
        let (prefill_replicas, decode_replicas) = self.nodes.replicas();
        (prefill * prefill_replicas, self.decode.unwrap_or(rest.max(1)) * decode_replicas)
    }

    /// The flag that gave [`Self::address`].
    pub(crate) fn address_flag(&self) -> &'static str {
        if self.host.is_some() || self.port.is_some() { "--host and --port" } else { "--http" }
    }

    pub fn tls(&self) -> ServerArgs {
        let mut tls = ServerArgs::default();
        (tls.tls_cert, tls.tls_key) = (self.tls_cert.clone(), self.tls_key.clone());
        tls
    }

    /// What these flags ask of the model.
    pub fn requirements(&self) -> Requirements {
        let kinds: &[Role] = if self.layout().0 > 0 { &[Role::Prefill, Role::Decode] } else { &[Role::Decode] };
        let mut requirements = self.nodes.requirements(kinds);
        requirements.overrides = self.hf_overrides.clone().unwrap_or_default();
        (requirements.context_tokens, requirements.quantized) = (self.served.tokens_max(), self.quantization.is_some());
        // Mock engines load no weights.
        requirements.gpu_bytes = requirements.gpu_bytes.filter(|_| self.checksum_engine.is_none());
        requirements
    }

    /// The name in responses, if one was given.
    pub(crate) fn first_name(&self) -> Option<&String> {
        self.served.served_model_name.first().or(self.model_name.as_ref())
    }
}

/// `HOST:PORT`. Of several addresses, the first IPv4 one is taken.
pub(crate) fn parse_address(text: &str) -> Result<SocketAddr, String> {
    let found = text.to_socket_addrs().map_err(|error| format!("expected HOST:PORT: {error}"))?;
    found.min_by_key(SocketAddr::is_ipv6).ok_or_else(|| "the host has no address".into())
}

pub fn parse_host(text: &str) -> Result<IpAddr, String> {
    let found = (text.trim_matches(['[', ']']), 0).to_socket_addrs().map_err(|error| format!("expected a host: {error}"))?;
    found.map(|address| address.ip()).min_by_key(IpAddr::is_ipv6).ok_or_else(|| "the host has no address".into())
}
