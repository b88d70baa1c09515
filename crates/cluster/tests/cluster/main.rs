//! Integration tests of `millrace-cluster`.
#![allow(clippy::unwrap_used, reason = "tests")]

mod cluster_adapters;
mod cluster_log;
mod cluster_members;
mod cluster_membership;
mod cluster_policy;
mod stored_formats;
