//! Judges the dispatcher's rules on the sizing simulator, which runs the product's gateways and nodes in virtual time.
//!
//! [`properties`] must hold for any mix of traffic, and [`mix`] generates such mixes from a seed. [`cases`] are small loads that each
//! need one rule. [`loads`] are large ones on H100s, for the benchmark.

pub mod cases;
mod clients;
mod cluster;
pub mod loads;
pub mod mix;
mod outcome;
pub mod properties;
mod random;
mod run;

const SECOND_US: u64 = 1_000_000;
