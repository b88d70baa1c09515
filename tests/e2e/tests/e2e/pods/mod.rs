//! What an orchestrator needs from each process: probes, graceful shutdown, mounted secrets, memory checks and JSON logs.
#![allow(clippy::unwrap_used)]

mod exposure;
mod harness;
mod host_tier;
mod network;
mod probes;
mod replacement;
mod secrets;
mod shutdown;
mod startup;
