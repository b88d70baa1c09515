//! The state that coordinators replicate through Raft, and the readers of its stored formats.
//!
//! Applying a log entry is a pure function of the state and the entry, so every replica reaches the same state. `no_std` keeps clocks,
//! files and randomness out.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod cluster;
pub mod holders;
pub mod quota;
