//! The simulator's integration tests, in one executable.

mod corruption;
mod fairness;
mod large;
mod quick;
mod seeds;
mod tiers;
mod windows;
