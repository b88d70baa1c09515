//! `millrace-core` decides. It holds every rule of the cluster as pure state machines and pure functions:
//! no clock, no socket, no file, no thread; the compiler refuses them (`no_std`), and time and randomness come in as inputs.
//!
//! A machine takes inputs (`feed` or `handle`), its outputs are drained after each (`poll_output` or `poll`), `deadline()` says when
//! to come back, and `check()` asserts every invariant. The idea is quinn-proto's and str0m's.
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(deprecated))]

extern crate alloc;

#[doc(hidden)]
pub mod adapter_copies;
pub mod batch;
pub mod cluster;
pub mod holders;
pub mod node;
pub mod pool;
pub mod publish;
pub mod quota;
pub mod route;
pub mod speculate;
pub mod tier;
pub mod transfer;
pub mod watchdog;
mod weights;

pub use millrace_types::{device, engine, identity, ids, kinds, layout, message, planted, sampling, top, version};

use millrace_types::internal;
