//! The coordinator's rules, without I/O: admission, placement, migration, joins, leases and cache reports.
//!
//! `drive` puts them together as state machines, which the coordinator runs in tasks and the simulators in virtual time. The caller
//! passes in the time, request ids and an outbox for each link; nothing here waits, reads a clock or depends on hash order.

pub mod adapters;
mod admission;
pub mod asked;
pub mod auto_join;
mod capabilities;
pub mod cluster_lock;
pub mod decisions;
pub mod deltas;
pub mod dispatcher;
pub mod drain;
pub mod drive;
pub mod failover;
pub mod failure;
mod fallback;
pub mod forget;
pub mod freshness;
pub mod gateway;
pub mod hash_cache;
pub mod health;
pub mod history;
mod io_waits;
pub mod jobs;
pub mod join;
pub mod leases;
pub mod limits;
mod log_targets;
mod migrate;
pub mod models;
pub mod nodes;
pub mod observe;
mod outage;
pub mod pairs;
pub mod pause;
pub mod place;
pub mod quarantine;
pub mod reads;
pub mod registry;
pub mod request;
pub mod roles;
pub mod rotation;
pub mod route;
pub mod routing;
mod sessions;
pub mod stall;
pub mod standby;
pub mod types;
pub mod usage;
pub mod wait_log;
pub mod weights;
pub mod zones;

/// The applied state. The log writes it; the rules only read it.
pub type SharedCluster = std::sync::Arc<cluster_lock::ClusterLock>;
