//! The coordinator's full command line: the frozen [`Args`], host names in `--peers`, and the flags in [`Options`].

use std::path::PathBuf;

use clap::{ArgMatches, Args as _, Command, FromArgMatches, Parser};
use millrace_api::options::ApiArgs;
use millrace_api::server::ServerArgs;
use millrace_net::address::HostPort;
use millrace_net::args::{literal_replicas, parse_replica_host};
use millrace_net::telemetry::LogFormat;

use crate::config::Args;
use crate::models::{self, ModelArgs};

/// Flags beyond [`Args`]. Each is optional.
#[derive(Parser, Clone, Debug)]
#[non_exhaustive]
pub struct Options {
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

impl Default for Options {
    fn default() -> Self {
        Self::parse_from(["coordinator"])
    }
}

/// A parsed command line, for [`crate::config::Config::from_cli`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Cli {
    /// Its `peers` holds only the entries with an IP address.
    pub args: Args,
    /// All entries of `--peers`.
    pub peers: Vec<(u64, HostPort)>,
    /// The other flags.
    pub options: Options,
}

impl Cli {
    /// The definition of the command line.
    #[must_use]
    pub fn command() -> Command {
        let command = Args::augment_args(Command::new("coordinator"));
        let about = command.get_about().cloned().unwrap_or_default();
        Options::augment_args(command)
            .about(about)
            .long_about(None)
            .mut_arg("model", models::optional_with_serve)
            .mut_arg("peers", |arg| arg.value_parser(parse_replica_host).value_name("ID=HOST:PORT"))
    }

    /// Reads the matches of [`Self::command`].
    ///
    /// # Errors
    /// A required flag is missing.
    pub fn from_matches(mut matches: ArgMatches) -> Result<Self, clap::Error> {
        // Removed first, because `Args` would read them as socket addresses.
        let peers: Vec<(u64, HostPort)> = matches.remove_many("peers").into_iter().flatten().collect();
        let args = Args { peers: literal_replicas(&peers), ..Args::from_arg_matches_mut(&mut matches)? };
        Ok(Self { args, peers, options: Options::from_arg_matches_mut(&mut matches)? })
    }
}

impl From<Args> for Cli {
    fn from(args: Args) -> Self {
        let peers = args.peers.iter().map(|&(id, addr)| (id, addr.into())).collect();
        Self { args, peers, options: Options::default() }
    }
}
