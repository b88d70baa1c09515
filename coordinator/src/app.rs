//! What the HTTP handlers and the metrics of one replica share.

use std::sync::Arc;

use millrace_log::RaftHandle;
use millrace_net::shutdown::Shutdown;

use crate::config::ReplicaConfig;
use crate::dispatch::Dispatcher;
use crate::nodes::Nodes;
use crate::state::SharedCluster;

pub(crate) struct App {
    pub(crate) config: ReplicaConfig,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) cluster: SharedCluster,
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) raft: RaftHandle,
    pub(crate) endpoint: millrace_net::endpoint::Endpoint,
    pub(crate) responses: Option<Arc<crate::http::ResponseStore>>,
    /// Begins when the process is to end: take no new connections, end the open ones soon.
    pub(crate) shutdown: Shutdown,
}
