//! The flags of a node that spans several hosts.

use clap::{Args, value_parser};

use crate::declarations::with_defaults;

/// The flags of a node that spans several hosts, for `#[command(flatten)]`.
#[derive(Args, Clone, Debug)]
pub struct HostFlags {
    /// Hosts that this node's ranks are spread over; each runs this command with its own --node-rank
    #[arg(long, env = "MILLRACE_NNODES", default_value_t = 1, value_name = "N", value_parser = value_parser!(u16).range(1..=1024))]
    pub nnodes: u16,
    /// This host's index; 0 is the leader, which alone joins the cluster, unless the hosts have data-parallel ranks
    #[arg(long, env = "MILLRACE_NODE_RANK", default_value_t = 0, value_name = "INDEX")]
    pub node_rank: u16,
    /// The leader's name or IP address; needed with --nnodes above 1
    #[arg(long, env = "MILLRACE_MASTER_ADDR", value_name = "HOST")]
    pub master_addr: Option<String>,
    /// TCP port on which the leader accepts the other hosts
    #[arg(long, env = "MILLRACE_MASTER_PORT", default_value_t = 29501, value_name = "PORT", value_parser = value_parser!(u16).range(1..))]
    pub master_port: u16,
    /// Set by [`crate::DataRank::apply`].
    #[arg(skip)]
    pub data_rank: Option<crate::DataRank>,
}

impl Default for HostFlags {
    /// One host. The environment is not read.
    fn default() -> Self {
        with_defaults(&[])
    }
}
