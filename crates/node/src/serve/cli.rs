//! A node's full command line: the frozen [`NodeArgs`], host names in its addresses, and the flags in [`NodeOptions`].

use std::net::SocketAddr;

use clap::{ArgMatches, Args, Command, FromArgMatches, Parser, value_parser};
use millrace_core::ids::ReplicaId;
use millrace_net::address::HostPort;
use millrace_net::args::{literal_replicas, parse_data_connections, parse_replica_host};

use super::args::NodeArgs;
pub use super::storage::options::TierOptions;

/// Flags beyond [`NodeArgs`]. Each is optional.
#[derive(Parser, Clone, Debug)]
#[non_exhaustive]
pub struct NodeOptions {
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

impl Default for NodeOptions {
    fn default() -> Self {
        Self::parse_from(["node"])
    }
}

/// All flags of a node, for `#[command(flatten)]`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeCli {
    /// Its `advertise` and `coordinators` hold only the values with an IP address.
    pub args: NodeArgs,
    /// The other flags.
    pub options: NodeOptions,
    pub(super) addresses: Addresses,
}

/// `--advertise` and `--coordinators`, with host names unresolved.
#[derive(Clone, Debug)]
pub(super) struct Addresses {
    pub(super) advertise: Option<HostPort>,
    pub(super) coordinators: Vec<(ReplicaId, HostPort)>,
}

impl Addresses {
    pub(super) fn literal(advertise: Option<SocketAddr>, coordinators: impl Iterator<Item = (ReplicaId, SocketAddr)>) -> Self {
        Self { advertise: advertise.map(Into::into), coordinators: coordinators.map(|(id, addr)| (id, addr.into())).collect() }
    }
}

impl From<NodeArgs> for NodeCli {
    fn from(args: NodeArgs) -> Self {
        Self { addresses: args.addresses(), args, options: NodeOptions::default() }
    }
}

impl Args for NodeCli {
    fn augment_args(command: Command) -> Command {
        NodeOptions::augment_args(NodeArgs::augment_args(command))
            .mut_arg("advertise", |arg| arg.value_parser(value_parser!(HostPort)).value_name("HOST:PORT"))
            .mut_arg("coordinators", |arg| arg.value_parser(parse_replica_host).value_name("ID=HOST:PORT"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for NodeCli {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut matches = matches.clone();
        // Removed first, because `NodeArgs` would read them as socket addresses.
        let advertise: Option<HostPort> = matches.remove_one("advertise");
        let coordinators: Vec<(u64, HostPort)> = matches.remove_many("coordinators").into_iter().flatten().collect();
        let args = NodeArgs {
            advertise: advertise.as_ref().and_then(HostPort::literal),
            coordinators: literal_replicas(&coordinators),
            ..NodeArgs::from_arg_matches_mut(&mut matches)?
        };
        let coordinators = coordinators.into_iter().map(|(id, address)| (ReplicaId(id), address)).collect();
        let options = NodeOptions::from_arg_matches_mut(&mut matches)?;
        Ok(Self { args, options, addresses: Addresses { advertise, coordinators } })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
