//! Released types and functions, as wrappers around those that the coordinator uses.
#![allow(deprecated)]

pub(crate) mod cli;
pub(crate) mod dispatch;

use std::sync::Arc;

use millrace_checkpoint::Checkpoint;
use millrace_core::message::ModelIdentity;
use millrace_net::shutdown::Shutdown;

use self::cli::Config;
use crate::admin::Admin;
use crate::dispatch::Dispatcher;
use crate::propose::Proposer;
use crate::{nodes, state};

/// What the gateway works with. One for each replica, shared by all of its requests.
pub struct App {
    /// The command line.
    pub config: Config,
    /// The first served model; its `name` is the public one.
    pub model: ModelIdentity,
    /// Text to tokens and back (`text`; `text_absent()` says why there is none), context length (`config.max_positions`), end tokens.
    pub checkpoint: Arc<Checkpoint>,
    /// Takes requests.
    pub dispatcher: Dispatcher,
    /// The applied state of the cluster.
    pub cluster: state::SharedCluster,
    /// What is heard of the nodes.
    pub nodes: Arc<nodes::Nodes>,
    /// The log.
    pub raft: millrace_log::RaftHandle,
    /// Begins when the process is to end: take no new connections, end the open ones soon.
    pub shutdown: Shutdown,
}

/// Runs a replica until shutdown.
///
/// # Errors
/// What keeps it from starting, or why its log stopped.
pub async fn run(config: Config, shutdown: Shutdown) -> anyhow::Result<()> {
    crate::serve::serve(config.current(), shutdown).await
}

impl Admin {
    /// An admin interface over one replica; `http` is where its gateway listens.
    #[must_use]
    pub fn new(config: Config, proposer: Proposer, dispatcher: Dispatcher, checkpoint: Arc<Checkpoint>, http: String) -> Self {
        let checkpoints = Arc::new([(dispatcher.model().name.clone(), checkpoint)].into());
        Self::serving(config.current(), proposer, dispatcher, checkpoints, http)
    }
}
