//! The HTTP API's request types, validation, errors and listener, shared by the gateway and the failover proxy.
//!
//! Handlers live in the coordinator.

pub mod adapters;
mod api_kind;
pub mod auth;
pub mod batch;
pub mod body;
pub mod chat;
pub mod cross_site;
pub mod defaults;
pub mod environment;
pub mod error;
pub mod fields;
pub mod front;
pub mod generation;
pub mod images;
pub mod key_file;
pub mod listen;
pub mod options;
pub mod pause;
pub mod probes;
mod reload;
pub mod request;
pub mod request_history;
pub mod request_id;
pub mod resources;
pub mod response_store;
pub mod seeds;
pub mod server;
pub mod session;
pub mod stop;
pub mod timeout;
mod tls;
pub mod traffic;
pub mod transcript;
