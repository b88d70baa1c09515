//! Transport tests over loopback QUIC.
#![allow(deprecated)]
#![allow(clippy::unwrap_used, reason = "tests")]

mod cells;
mod common;
mod data_sockets;
mod frames;
mod lanes;
mod links;
mod options;
mod renew;
mod revoked;
mod rings;
