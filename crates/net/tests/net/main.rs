//! Transport tests over loopback QUIC.
#![allow(clippy::unwrap_used, reason = "tests")]

mod cells;
mod common;
mod data_sockets;
mod frames;
mod lanes;
mod links;
mod options;
mod protocols;
mod renew;
mod revoked;
mod rings;
