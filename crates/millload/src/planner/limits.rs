//! Whether links or storage, and not GPUs, limit what `millload size` found. A run that failed is repeated with each made faster.
//!
//! Their utilization would not show that, because the router and the nodes compute what is slow to move.

use anyhow::Result;
use millrace_simulator::Setup;

use super::layouts::{Family, Mode};

const SPEEDUP: f64 = 100.0;
/// The repeated run has at least this many times the winner's load for each GPU, so that it does not pass by chance.
const LOAD_MARGIN: f64 = 1.1;

/// The failed run that is worth repeating: the one with the least load for each GPU. `of` gives a run's layout and its whole load.
pub fn nearest<T>(base: &Setup, failed: Vec<T>, winner: Option<&T>, of: impl Fn(&T) -> (Family, f64)) -> Option<T> {
    let key = |run: &T| {
        let (layout, load) = of(run);
        (load / f64::from(layout.devices()), layout.mode == Mode::Aggregated, layout.name(base), layout.decode.step_tokens)
    };
    let load_min = winner.map_or(0.0, |winner| LOAD_MARGIN * key(winner).0);
    failed
        .into_iter()
        .filter(|run| key(run).0 >= load_min)
        .min_by(|a, b| key(a).partial_cmp(&key(b)).unwrap_or(std::cmp::Ordering::Equal))
}

/// A warning for each limit of the `failed` cluster. `passes` repeats its run on another setup, and `success` says what that would mean.
pub fn warnings(failed: &Setup, success: &str, passes: impl Fn(&Setup) -> Result<bool>) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    let mut links = failed.clone();
    links.link_bytes_per_s = SPEEDUP * failed.link_rate(&failed.decode);
    links.has_default_connections = false;
    if failed.prefill.nodes() + failed.decode.nodes() > 1 && passes(&links)? {
        warnings.push(format!("links are the limit: at {SPEEDUP} times their rate, {success}; try a higher --link-gbps"));
    }
    let mut storage = failed.clone();
    storage.storage_bytes_per_s *= SPEEDUP;
    if failed.disk_bytes.max(failed.shared_bytes) > 0 && passes(&storage)? {
        warnings.push(format!("storage is the limit: at {SPEEDUP} times its rate, {success}; try a higher --storage-gbps"));
    }
    Ok(warnings)
}
