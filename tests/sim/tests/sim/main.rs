//! The simulator's integration tests, in one executable.

mod corruption;
mod quick;
mod seeds;
mod tiers;
mod windows;
