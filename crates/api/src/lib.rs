//! The HTTP API's request types, validation, errors and listener, shared by the gateway and the failover proxy.
//!
//! Handlers live in the coordinator. Hidden modules are shared within the workspace and are not a stable API.

pub mod auth;
#[doc(hidden)]
pub mod body;
#[doc(hidden)]
pub mod error;
pub mod front;
#[doc(hidden)]
pub mod listen;
pub mod request;
pub mod stop;
#[doc(hidden)]
pub mod traffic;
