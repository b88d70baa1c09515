//! The load harness: a plan first, then its execution, then figures that count from the moment a request was due.
//!
//! `plan` and the files it uses (`rng`, `arrivals`, `lengths`, `workload`, `trace`, `usage`) decide what is asked and when; `verify` and
//! `cache` say what a plan promises. `run` executes a plan through `client`; `record` is what it notes of each request. `summary`, `figures`, `golden`,
//! `compare` and `experiment` make figures of records; `report` and `screen` show them. `faults` harms a local cluster on time (`network`
//! cuts it); `server` is a server whose truth is known.

// Unlike the standard ones, these macros escape control characters, and do not panic on a closed pipe.
#[allow(unused_imports)]
#[macro_use(eprint, eprintln, print, println)]
extern crate millrace_files;

pub mod arrivals;
pub mod behavior;
pub mod cache;
pub mod client;
pub mod clock;
pub mod command;
pub mod compare;
mod describe;
pub mod experiment;
pub mod faults;
pub mod figures;
mod generate;
pub mod golden;
pub mod kind;
pub mod lengths;
pub mod live;
pub mod local;
pub mod mix;
pub mod network;
pub mod plan;
pub mod record;
pub mod report;
pub mod retry;
pub mod rng;
pub mod run;
pub mod screen;
pub mod search;
pub mod served;
pub mod server;
pub mod sessions;
pub mod summary;
pub mod tenants;
mod time_unit;
pub mod trace;
mod transfers;
mod usage;
pub mod verify;
pub mod workload;
