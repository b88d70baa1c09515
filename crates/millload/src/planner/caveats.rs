//! Reasons to doubt the layout that `millload size` recommends.

use std::sync::PoisonError;

use anyhow::Result;
use millload::report::text::percent;
use millrace_files::units::duration;
use millrace_simulator::{Pool, Setup};
use millrace_timing::Device;
use millrace_types::limits::INDEX_BLOCKS_MAX;
use millrace_types::limits::INDEX_SHARE;

use super::layouts::{Search, Trial};
use super::length::{CHANGE_MAX, Settled};
use super::limits;

/// A winner barely passes if it fails with this much more load, or has this share of the misses that are allowed.
const HEADROOM: f64 = 0.05;
const MISSES_SHARE: f64 = 0.8;
/// A queue still grows if a run of twice the length has this many times the TTFT. It would be 2 under a steady overload.
const TTFT_GROWTH: f64 = 1.5;

/// The exchange between data-parallel ranks was measured on up to so many GPUs.
const MEASURED_GPUS_MAX: usize = 8;
const UNMEASURED: &str = "the experts' exchange is unmeasured beyond 8 GPUs; it is taken to be as fast between hosts as within one";

/// The warnings about the winner. `is_limit` says that the search was for the highest rate.
pub fn warnings(search: &Search<'_>, settled: &Settled, is_limit: bool) -> Result<Vec<String>> {
    let Some((_, Ok(best))) = settled.found.first() else { return of_limits(search, None) };
    let margin = match is_limit {
        true => Some("this rate is the layout's limit, so it barely passes; plan for less".into()),
        false => margin(search, best)?,
    };
    let limits = of_limits(search, Some(best))?;
    Ok(margin.into_iter().chain(length(best, settled)).chain(limits).chain(of_cluster(&best.layout.setup(search.base))).collect())
}

fn of_limits(search: &Search<'_>, best: Option<&Trial>) -> Result<Vec<String>> {
    let failed = search.failed.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let Some(Trial { layout, speed, .. }) = limits::nearest(search.base, failed, best, |trial| (trial.layout, trial.speed)) else {
        return Ok(Vec::new());
    };
    let success = format!("{} serves {}", layout.name(search.base), search.describe_load(speed));
    limits::warnings(&layout.setup(search.base), &success, |base| {
        Ok(Search { base, shows_progress: false, ..*search }.run(layout, speed)?.summary.is_some())
    })
}

/// The warnings that hold for a cluster under any load.
pub fn of_cluster(setup: &Setup) -> Vec<String> {
    let spans_hosts = |pool: &Pool| pool.replicas > 0 && pool.parallel.data > 1 && pool.parallel.world() > MEASURED_GPUS_MAX;
    let unmeasured = [setup.prefill, setup.decode].iter().any(spans_hosts).then(|| UNMEASURED.into());
    [timing_sources(setup), unmeasured, index(setup)].into_iter().flatten().collect()
}

/// Kinds of GPU compare fairly only if one source measured them all. A credit names its source before the first bracket.
fn timing_sources(setup: &Setup) -> Option<String> {
    let source = |device: &Device| device.credit.split(" (").next().unwrap_or_default().to_owned();
    let each = Vec::from_iter(setup.kinds().map(|device| format!("{}: {}", device.name, source(device))));
    let differ = setup.kinds().any(|device| source(device) != source(&setup.device));
    differ.then(|| format!("the GPUs' timings come from different sources, so they may not compare fairly. {}", each.join(". ")))
}

/// Whether a run has most of the misses that the required attainment allows.
pub fn barely_passes(attained: f64, required: f64) -> bool {
    1.0 - attained > MISSES_SHARE * (1.0 - required)
}

/// The KV index has a fixed size, which the shares of many large nodes exceed.
fn index(setup: &Setup) -> Option<String> {
    let nodes = setup.prefill.nodes() + setup.decode.nodes();
    let stated_blocks = (setup.host_bytes.unwrap_or(0) + setup.disk_bytes) / setup.bare_block_bytes();
    let (share, fitting) = (setup.index_share.unwrap_or(INDEX_SHARE), INDEX_BLOCKS_MAX as u64 / u64::from(nodes.max(1)));
    (super::helm::listed_blocks(setup, stated_blocks).min(share.into()) > fitting)
        .then(|| format!("the KV index cannot list the caches of {nodes} nodes; give them --kv-index-share {fitting}"))
}

fn margin(search: &Search<'_>, best: &Trial) -> Result<Option<String>> {
    let cause = if barely_passes(best.attained(), search.attainment) {
        format!("{} of the requests meet the SLO, and {} must", percent(best.attained()), percent(search.attainment))
    } else if search.run(best.layout, best.speed * (1.0 + HEADROOM))?.summary.is_none() {
        format!("it misses the SLO with {:.0} % more load", 100.0 * HEADROOM)
    } else {
        return Ok(None);
    };
    Ok(Some(format!("this layout barely passes: {cause}; size with a higher --speed to leave headroom")))
}

fn length(best: &Trial, settled: &Settled) -> Option<String> {
    let (requests, change) = (settled.plan.requests.len(), 100.0 * CHANGE_MAX);
    let Some(doubled) = &settled.doubled else {
        return Some(format!(
            "a run of over {requests} requests may change the result by {change:.0} % or more; raise --requests-max"
        ));
    };
    let [short, long] = [best, doubled].map(|trial| trial.summary.as_ref().map_or(f64::NAN, |summary| summary.mean_ms("ttft")));
    (long > TTFT_GROWTH * short).then(|| {
        let (short, long) = (duration(short), duration(long));
        format!("the queue still grows: mean TTFT is {short} over {requests} requests and {long} over twice as many; raise --requests-min")
    })
}
