//! The whole cluster in one thread and one seed: the real state machines, with shells, a network, clocks and an
//! engine that exist only here. Time is virtual; every delay, fault and request is drawn from the seed, so a failure repeats.
//!
//! What is real: `node` with all that is in it (`batch`, `transfer`, `publish`), `cluster`, `holders`, `route`, the replicated log
//! (`millrace-log`: raft-rs, its files, its snapshots) of three replicas over disks that lose what was not synced, and the coordinator's
//! machines (`millrace_control::drive`: requests, links to nodes, duties, cache reports). Every frame goes through the
//! real codec (`wire`).
//! What is modelled: the shell of a node (`node`), links and KV streams (`net`;
//! in some worlds they are real QUIC, `quic`), how a proposal reaches the leader (`replica`), clients' proxies (`gateway`), the file system under the real storage driver (`storage`), KV memory
//! and the arithmetic of the `checksum` engine (`memory`, `logits`), so that a lost, stale or misplaced cell changes an answer.
//!
//! To find the way, follow an event. `plan` has drawn the world. `world` takes the earliest event of its queue (`event`). What concerns a
//! process waits in its inbox until its loop has a turn (`process`), and the machine there says what it wants done (`event::Act`): that
//! makes the next events. `clients`, `operators`, `orders` and `fault` are what comes from outside. `invariants` watches all of it; `calm`
//! ends the run, and `probe` asks whether the cluster still works.

pub mod aborts;
mod callers;
mod calm;
mod clients;
pub mod corruption;
mod engine;
mod event;
mod fault;
mod gateway;
mod group;
mod invariants;
pub mod jobs;
mod logits;
mod memory;
pub mod migration;
#[cfg(millrace_planted)]
pub mod mutants;
mod net;
mod node;
pub mod operations;
mod operators;
mod orders;
pub mod outputs;
pub mod pause;
mod placements;
mod plan;
pub mod poison;
mod probe;
mod process;
mod quic;
pub mod quorum;
mod random;
mod reception;
mod replica;
mod roles;
mod stalls;
mod storage;
pub mod tiers;
mod wire;
mod world;
mod zones;

pub use placements::Coverage;
pub use storage::{crashes as storage_crashes, losses as storage_losses, shares as storage_shares};
pub use world::{Options, Outcome, run, run_large, run_with_coverage};
