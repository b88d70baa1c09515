//! The admin API's requests, responses and errors. The coordinator and `millctl` share these types, so a renamed field fails to compile.
//!
//! A [`Request`] travels as JSON over a control connection, and is answered with the JSON of its response or of an [`Error`]. This crate
//! decides nothing and does no I/O.
//!
//! `millctl -o json` prints a response as it is serialized here. A field's name, and whether it is null or absent, is therefore what
//! users' scripts see. A field that a reader does not find takes its default, so a later release may add fields.

pub mod adapters;
pub mod batches;
pub mod cache;
pub mod config;
mod error;
mod fields;
pub mod health;
pub mod members;
pub mod misses;
pub mod models;
pub mod nodes;
pub mod pins;
pub mod probes;
pub mod prompt;
pub mod report;
mod request;
pub mod requests;
pub mod routes;
pub mod sessions;
pub mod snapshot;
pub mod status;
pub mod tenants;
pub mod trace;
pub mod usage;

pub use self::error::{Error, ErrorKind};
pub use self::fields::Ordered;
pub use self::request::Request;
