//! End-to-end tests, and checks of the workspace layout.
//!
//! A test that starts servers holds one of the [`millrace_e2e::turns`]. The harness's `Cluster` and `Parts` take a shared one themselves;
//! a test that depends on timing calls `turns::alone` first.
#![allow(clippy::unwrap_used, reason = "tests")]

mod fixtures;
mod layout;
#[path = "../../../data/tiny.rs"]
mod tiny;

/// Gives the tests that start processes one prefix, by which the Makefile selects them. They count as slow, unless they
/// are in a module named `quick`. Of the slow ones, CI runs those named `ci_*`.
#[path = "."]
mod e2e {
    mod agents;
    mod api;
    mod bad_input;
    mod breakpoints;
    mod capabilities;
    mod closed;
    mod data_connections;
    mod exit;
    mod fairness;
    mod families;
    mod faults;
    mod fleet;
    mod gateway;
    mod golden;
    mod handover;
    mod heads;
    mod identity;
    mod images;
    mod isolation;
    mod kv_port;
    mod leader;
    mod liveness;
    mod lora;
    mod matrix;
    mod migration;
    mod millctl;
    mod misdirected;
    mod misses;
    mod models;
    mod network;
    mod operations;
    mod pods;
    mod policy;
    mod pressure;
    mod proxy;
    mod quarantine;
    mod ranks;
    mod refusals;
    mod relay;
    mod replicas;
    mod rerank;
    mod resumed_adapters;
    mod revocation;
    mod route;
    mod scheduling;
    mod sessions;
    mod slow_client;
    mod soak;
    mod speculation;
    mod standby;
    mod stored_responses;
    mod tenants;
    mod tiers;
    mod upgrade;
    mod windows;
    mod zones;
}
