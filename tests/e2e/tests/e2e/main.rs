//! End-to-end tests, and checks of the workspace layout.
//!
//! Tests that start servers or depend on timing run serially by holding [`millrace_e2e::turn`]. The harness's `Cluster` and `Parts`
//! take that lock themselves; any other such test must take it. It is not reentrant.
#![allow(clippy::unwrap_used, reason = "tests")]

mod agents;
mod api;
mod bad_input;
mod data_connections;
mod families;
mod faults;
mod gateway;
mod golden;
mod handover;
mod identity;
mod kv_port;
mod layout;
mod leader;
mod liveness;
mod matrix;
mod millctl;
mod models;
mod pods;
mod policy;
mod pressure;
mod proxy;
mod refusals;
mod relay;
mod replicas;
mod route;
mod soak;
mod speculation;
mod tiers;
mod upgrade;
mod windows;
