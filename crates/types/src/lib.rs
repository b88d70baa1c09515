//! `millrace-types` is what all other crates agree on: ids, block hashes, the KV layout, messages and the engine's contract.
//!
//! It holds no policy, so a change to the scheduler or the router does not recompile the model, the checkpoint reader or the
//! transport.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod address;
pub mod device;
pub mod engine;
pub mod identity;
pub mod ids;
pub mod kinds;
pub mod layout;
pub mod limits;
pub mod message;
pub mod planted;
pub mod rank_name;
pub mod sampling;
pub mod search;
pub mod slo;
pub mod speculate;
pub mod tier;
pub mod top;
pub mod transfer;
