//! Moves frames and KV between the processes of a cluster: QUIC, mutual TLS, and a ring in shared memory.
//!
//! From the wire up: [`socket`] (UDP, segmentation capped), [`transport`] (QUIC's settings), [`endpoint`] (QUIC with mutual TLS; [`pki`] says who is who, [`renew`] takes new
//! certificates),
//! [`frame`] (bytes to messages), [`link`] (one peer's control messages; [`dial`] keeps one up), [`lane`] (connections for KV
//! beside it), [`cells`] (KV on them).
//! What a message means is decided in `millrace-scheduler` and `millrace-control`, never here.
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test may stop at what it did not expect"))]

pub mod address;
pub mod cells;
mod clock;
mod closing;
mod congestion;
pub mod dial;
pub mod endpoint;
pub mod frame;
pub mod lane;
pub mod link;
pub mod pki;
pub mod protocol;
pub mod renew;
mod revoked;
mod ring;
pub mod shutdown;
pub mod socket;
mod threads;
pub mod transport;
