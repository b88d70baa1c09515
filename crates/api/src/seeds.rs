//! The seeds of requests that name none. They are random, unless `--seed` makes them the same sequence in every run of the process.

use std::sync::OnceLock;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

static SEEDED: OnceLock<Mutex<StdRng>> = OnceLock::new();

/// Applies `--seed`, once for the process. Replicas give their id as `stream`, so that their requests do not sample alike.
pub fn start(seed: Option<u64>, stream: u64) {
    if let Some(seed) = seed {
        SEEDED.get_or_init(|| Mutex::new(StdRng::seed_from_u64(seed ^ stream.rotate_left(32))));
    }
}

/// The seed of the next request.
#[must_use]
pub fn next() -> u64 {
    SEEDED.get().map_or_else(rand::random, |seeded| seeded.lock().random())
}
