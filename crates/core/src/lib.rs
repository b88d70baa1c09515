//! `millrace-core` decides. It holds every rule of the cluster as pure state machines and pure functions:
//! no clock, no socket, no file, no thread; the compiler refuses them (`no_std`), and time and randomness come in as inputs.
//!
//! A machine takes inputs (`feed` or `handle`), its outputs are drained after each (`poll_output` or `poll`), `deadline()` says when
//! to come back, and `check()` asserts every invariant. The idea is quinn-proto's and str0m's.
#![no_std]
#![forbid(unsafe_code)]
#![cfg_attr(test, allow(deprecated))]

extern crate alloc;

pub mod batch;
pub mod cluster;
pub mod device;
pub mod engine;
pub mod holders;
pub mod identity;
pub mod ids;
pub mod kinds;
pub mod layout;
pub mod message;
pub mod node;
pub mod planted;
pub mod pool;
pub mod publish;
pub mod quota;
pub mod route;
pub mod sampling;
pub mod speculate;
pub mod tier;
pub mod top;
pub mod transfer;
pub mod version;
pub mod watchdog;
