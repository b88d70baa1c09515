//! The simulator's integration tests, in one executable.

mod planted;
mod quick;
mod seeds;

#[path = "."]
mod slow {
    mod corruption;
    mod histories;
    mod large;
    mod migration;
    mod operations;
    mod pause;
    mod poison;
    mod quorum;
    mod scripts;
    mod storage;
    mod tiers;
    mod windows;
}
