//! Every message of the cluster, as data. Framing and transport are `millrace-net`'s; who may send which is [`Frame::may_send`].
//!
//! A link joins a node and a coordinator, two coordinators, two nodes, or an operator and a coordinator. It carries [`Frame`]s. KV
//! travels beside a link between nodes, on unidirectional streams of other connections, each led by a [`CellsHeader`].

#![allow(missing_docs, reason = "rkyv's derive makes undocumented fields for the larger enum; every item here has its text")]

mod adapter;
mod assignment;
mod breakpoints;
mod cached;
mod details;
mod drain;
mod frame;
mod images;
mod losses;
mod member;
mod migration;
mod numbered;
mod options;
mod pooling;
mod probe;
mod report;
mod request;
mod roles;
mod sessions;
mod sharing;
mod tagged;
mod tags;
#[cfg(test)]
mod tests;
mod tiers;
mod traffic;
mod trial;
mod upkeep;
mod weights;
mod work;
mod zones;

pub use adapter::*;
pub use assignment::*;
pub use breakpoints::*;
pub use cached::*;
pub use details::*;
pub use frame::*;
pub use images::*;
pub use losses::*;
pub use member::*;
pub use migration::*;
pub use options::*;
pub use pooling::*;
pub use probe::*;
pub use report::*;
pub use request::*;
pub use roles::*;
pub use sessions::*;
pub use sharing::*;
pub use tiers::*;
pub use trial::*;
pub use upkeep::*;
pub use weights::*;
pub use work::{DEFAULT_PREFILL_NS_PER_TOKEN, StepCurve, StepShape, StepTimes, Work, pairs, prefill_rates};
pub use zones::*;
pub use {drain::*, traffic::*};

/// The protocol on the wire. Processes of different protocols refuse each other, so it rises only for a change that an optional
/// entry cannot make (`PROTOCOL.md`).
pub const PROTOCOL: u8 = 8;

/// Bytes of a reason or a detail that are read; the rest is cut off. Whoever gets one may pass it on with words of its own.
pub const TEXT_MAX: usize = 4096;
