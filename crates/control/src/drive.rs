//! The coordinator as state machines. The `coordinator` binary and every simulator drive these, and add only waiting and I/O.
//!
//! | Machine | One for each | Decides |
//! |---|---|---|
//! | [`Request`] | running request | Admission, placement, retries and the end |
//! | [`NodeLink`] | node's control connection | What each frame means; the join; storage policy and successor |
//! | [`Duties`] | replica | Leases, roles, forgetting, the cluster version, sharing the quarantine, the replica's own entries |
//! | [`CacheReports`] | replica | When which cache reports enter the log |
//!
//! They share only a [`Gateway`](crate::gateway::Gateway), so each can run in a task of its own and requests are placed in parallel.
//! A driver calls `feed`, drains `poll_output`, and feeds a tick at `deadline`. An early tick is harmless. A proposal is an output, and
//! its answer an input. Frames for nodes go straight to the outbox of their link.
//!
//! Simulators have no tasks. [`Stepped`] runs a replica's links, duties and reports in one thread, over the simulator's Raft.
//! [`InMemory`] adds its requests, and a log that commits at once.

mod duties;
mod in_memory;
mod link;
mod reports;
mod request;
mod stepped;
#[cfg(test)]
mod tests;
mod timers;

use millrace_cluster::cluster::{Answer, Command};
use millrace_types::identity::TenantKey;

pub use duties::{Duties, DutiesInput, DutiesOutput, DutiesSetup, LogStatus};
pub use in_memory::InMemory;
pub use link::{LinkInput, LinkOutput, NodeLink, NodeLinks};
pub use reports::{CacheReports, ReportsInput};
pub use request::{Cause, Observer, Request, RequestInput};
pub use stepped::{Origin, Stepped, SteppedOutput};

use crate::SharedCluster;
use crate::types::DEFAULT_TENANT;

/// The log's answer to a proposal, or why there is none. The entry may have been committed all the same.
pub type Proposed = Result<Answer, String>;

/// Gives a random key for a new tenant.
pub type NewTenantKey = fn() -> TenantKey;

/// The command that creates the default tenant, unless this replica knows it. Any replica may propose it: the log keeps the first key.
fn missing_default_tenant(cluster: &SharedCluster, new_key: NewTenantKey) -> Option<Command> {
    let is_missing = cluster.read().tenant(DEFAULT_TENANT).is_none();
    is_missing.then(|| Command::PutTenant { name: DEFAULT_TENANT.into(), key: new_key() })
}
