//! The simulator's integration tests, in one executable.

mod corruption;
mod seeds;
mod tiers;
mod windows;
