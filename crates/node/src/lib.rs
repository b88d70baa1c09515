//! The process that prefill and decode nodes share ([`serve`]). The transport modules are re-exports of `millrace-net`.
#![cfg_attr(test, allow(deprecated))]

pub mod limits;
pub mod serve;

pub use millrace_net::{cells, dial, endpoint, flags, frame, lane, link, pki, renew, shutdown, socket, telemetry, transport};
