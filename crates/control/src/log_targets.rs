//! The log targets that several modules share. Operators filter by them, so they name the coordinator's part and not a module here.

/// Where requests are placed.
pub(crate) const PLACE: &str = "coordinator::dispatch::place";
/// What happens to running requests.
pub(crate) const RUN: &str = "coordinator::dispatch::run";
