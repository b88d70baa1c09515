//! One replica of the coordinator: keeps the cluster's state in a replicated log, takes nodes in, and serves clients.
//!
//! A replica is a few parts that know each other by name: `state` applies the log (`millrace-log` keeps it), `propose` is the way into
//! it; `links` talks to `replicas` and `nodes`, `roster` knows who the replicas are, `deltas` batches what their
//! caches say, `orders` tells caches what to do and `pins` what to keep, `duties` is what a replica does unasked; `dispatch` owns running
//! requests, `http` is the API over it, `admin` answers operators; `serve` puts them together. The rules are in `millrace-control` and
//! `millrace-cluster`. No KV byte passes through here, and no LibTorch is linked.

mod accounting;
mod adapter_copies;
pub mod admin;
mod app;
mod auto_join;
pub mod cli;
pub mod config;
mod deltas;
mod dispatch;
mod duties;
mod http;
mod journal;
mod lifecycle;
mod links;
mod models;
mod nodes;
mod orders;
mod pins;
mod propose;
mod replicas;
mod revocation;
mod roster;
pub mod serve;
pub mod state;
mod tenant;
mod ui;
