//! A node's whole command line, and how other commands take flags from it.

use std::sync::LazyLock;

use clap::builder::Resettable;
use clap::{Arg, ArgMatches, Args, Command};

use crate::placement::{BindFlags, variable};
use crate::{EngineFlags, HostFlags, LimitFlags, NodeFlags, PoolSize};

static NODE: LazyLock<Command> = LazyLock::new(|| NodeCommandLine::augment_args(Command::new("node")));

/// All flags of `prefill-node` and `decode-node`.
#[derive(Args, Clone, Debug)]
pub struct NodeCommandLine {
    /// The process and the scheduler, before `limits` are applied.
    #[command(flatten)]
    pub node: Shared<NodeFlags>,
    /// vLLM's flags for the model and its limits.
    #[command(flatten)]
    pub limits: LimitFlags,
    /// How the size of the KV pool was given.
    #[command(flatten, next_help_heading = "KV cache")]
    pub pool_size: PoolSize,
    /// How the model is computed.
    #[command(flatten, next_help_heading = "Engine")]
    pub engine: EngineFlags,
    /// The CPUs that the ranks run on.
    #[command(flatten, next_help_heading = "CPU binding")]
    pub binding: BindFlags,
    /// The hosts that the ranks run on.
    #[command(flatten, next_help_heading = "Several hosts")]
    pub hosts: HostFlags,
}

impl NodeCommandLine {
    /// The flags of this process, which differ from those that were typed if it is a data-parallel rank. Exits on a usage error.
    #[must_use]
    pub fn of_process(mut self) -> Self {
        let rank = crate::DataRank::of(&self.engine.parallel, self.hosts.node_rank.into(), self.hosts.nnodes.into());
        let usage = |reason: String| -> ! { clap::Error::raw(clap::error::ErrorKind::ValueValidation, reason + "\n").exit() };
        if let Some(Err(reason)) = rank.map(|rank| rank.apply(&mut self.node.0, &mut self.hosts)) {
            usage(reason);
        }
        self.engine.parallel.data_rank = rank;

        if self.pool_size == PoolSize::Unstated && self.engine.device.cuda.is_none() {
            self.pool_size = PoolSize::of_cpu_variable(variable).unwrap_or_else(|reason| usage(reason));
        }
        self
    }
}

/// The flags of [`NodeCommandLine`].
pub fn declarations() -> impl Iterator<Item = &'static Arg> {
    NODE.get_arguments()
}

/// Declares a field of another command as one of a node's flags: `#[arg(from_node = "kv-blocks")]`.
#[allow(clippy::wrong_self_convention, reason = "the methods are written as clap attributes")]
pub trait FromNode {
    /// Takes the names, parser, default and help of the node's flag `--long`. Later attributes override them, except
    /// `value_parser`, which needs `mut_arg`. The heading, the environment variable and the relations to other flags are the command's own.
    ///
    /// # Panics
    /// A node has no such flag.
    #[must_use]
    fn from_node(self, long: &str) -> Self;

    /// As [`Self::from_node`], with the environment variable too.
    #[must_use]
    fn from_node_with_env(self, long: &str) -> Self;
}

impl FromNode for Arg {
    fn from_node(self, long: &str) -> Self {
        let node = declaration(long);
        self.long(node.get_long())
            .aliases(node.get_aliases().unwrap_or_default())
            .visible_aliases(node.get_visible_aliases().unwrap_or_default())
            .value_names(node.get_value_names().unwrap_or_default())
            .value_parser(node.get_value_parser().clone())
            .default_values(node.get_default_values())
            .required(node.is_required_set())
            .hide(node.is_hide_set())
            .help(node.get_help().cloned().unwrap_or_default())
            // The derive takes a list without `long` for a positional one, and lets it swallow every following word.
            .num_args(Resettable::from(node.get_num_args()))
    }

    fn from_node_with_env(self, long: &str) -> Self {
        declaration(long).get_env().into_iter().fold(self.from_node(long), Self::env)
    }
}

fn declaration(long: &str) -> &'static Arg {
    declarations().find(|arg| arg.get_long() == Some(long)).unwrap_or_else(|| panic!("a node has no flag --{long}"))
}

/// A group with its `required` flags and otherwise its defaults, whatever the environment says.
pub(crate) fn with_defaults<T: Args>(required: &[&str]) -> T {
    let command = T::augment_args(Command::new("node")).no_binary_name(true).mut_args(|arg| arg.env(None));
    command.try_get_matches_from(required).and_then(|matches| T::from_arg_matches(&matches)).expect("the defaults are valid")
}

/// Flags that leave their matches for later fields to read. A derived struct takes its own out, and with them whether a value is a
/// default, which [`LimitFlags`] and the size of the KV pool ask.
#[derive(Clone, Debug)]
pub struct Shared<T>(pub T);

impl<T: Args> Args for Shared<T> {
    fn augment_args(command: Command) -> Command {
        T::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        T::augment_args_for_update(command)
    }
}

impl<T: Args> clap::FromArgMatches for Shared<T> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        T::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}
