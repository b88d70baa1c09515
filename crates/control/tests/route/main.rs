//! Integration tests of the router.
#![allow(clippy::unwrap_used, reason = "tests")]

mod route_deadline;
mod route_groups;
mod route_place;
mod route_policy;
mod route_spread;
