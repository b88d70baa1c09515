//! A node's state machine: its block pool, batching, KV transfer, storage tiers and drafts.
//!
//! It uses no clock, socket, file or thread, and `no_std` enforces that. Time and randomness are inputs.
//!
//! A machine takes inputs (`feed` or `handle`), its outputs are drained after each (`poll_output` or `poll`), `deadline()` says when
//! to come back, and `check()` asserts every invariant. The idea is quinn-proto's and str0m's.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod batch;
pub mod node;
pub mod pool;
pub mod publish;
pub mod speculate;
pub mod tier;
pub mod transfer;
pub mod watchdog;
mod weights;
