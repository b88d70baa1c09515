//! The process that prefill and decode nodes share ([`serve`]). The transport modules are re-exports of `millrace-net`.

pub mod serve;

pub use millrace_net::{cells, dial, endpoint, frame, lane, link, pki, renew, shutdown, socket, telemetry, transport};
