//! What must hold for every mix. Most properties compare a mix with one that differs in a single setting.
//!
//! A closed loop amplifies any change of order. So a property that misses in a short run is tried again in a long one, which decides.

use std::time::Duration;

use crate::clients::Client;
use crate::cluster::Slo;
use crate::mix::{Mix, PROBE};
use crate::outcome::{Outcome, Record};
use crate::run::simulate;

/// The lengths of a first run and of the one that confirms a miss.
const SECONDS: [u64; 2] = [150, 750];
/// The share of the throughput that noise may cost, and that splitting a tenant may.
const NOISE: f64 = 0.05;
const SPLIT_LOSS: f64 = 0.10;
/// The 90th percentile of a small request's TTFT. One step of a slow node with a full chunk takes 0.6 s.
const SMALL_TTFT_S: f64 = 4.0;

/// Takes a mix and its outcome. Says what is wrong, if anything is.
type Check = fn(&Mix, &Outcome) -> Option<String>;

pub const PROPERTIES: [(&str, Check); 9] = [
    ("more weight never hurts", more_weight),
    ("splitting a tenant by user costs little", split_by_user),
    ("a disk never hurts", another_disk),
    ("another node never hurts", another_node),
    ("a larger max_tokens never hurts", no_max_tokens),
    ("no node idles beside a request", no_idle_node),
    ("only flex work starves", no_starvation),
    ("a small request waits briefly", small_request),
    ("a request that would meet its SLO is not refused", no_needless_refusal),
];

/// The properties that a mix misses, each with what was seen. Only those whose name contains `only` are checked.
#[must_use]
pub fn misses(mix: &Mix, only: &str) -> Vec<(&'static str, String)> {
    let mut open = Vec::from_iter(PROPERTIES.into_iter().filter(|(name, _)| name.contains(only)));
    let mut missed = Vec::new();
    for seconds in SECONDS {
        if open.is_empty() {
            break;
        }
        let outcome = simulate(mix.seed, &mix.shape, &mix.clients, seconds);
        missed = Vec::from_iter(open.iter().filter_map(|(name, check)| Some((*name, check(mix, &outcome)?))));
        open.retain(|(name, _)| missed.iter().any(|(other, _)| other == name));
    }
    missed
}

/// Asserts the properties whose name contains `only`.
pub fn assert_holds(seed: u64, only: &str) -> String {
    let mix = Mix::new(seed);
    let missed = misses(&mix, only);
    assert!(missed.is_empty(), "I35: {missed:?} in {mix}");
    mix.to_string()
}

/// The outcome of the mix after `change`, in a run as long as `base`.
fn changed(mix: &Mix, base: &Outcome, change: impl FnOnce(&mut Mix)) -> Outcome {
    let mut mix = mix.clone();
    change(&mut mix);
    simulate(mix.seed, &mix.shape, &mix.clients, base.end_us / crate::SECOND_US)
}

/// Flex work only fills what the others leave, so it is no part of the throughput.
fn is_counted(record: &Record) -> bool {
    !record.is_flex
}

fn loses(before: f64, after: f64, loss_max: f64) -> Option<String> {
    (after < (1.0 - loss_max) * before).then(|| format!("{:.0} % less throughput", 100.0 * (1.0 - after / before)))
}

/// A change loses only if it lowers the useful work and also the number of answers. Otherwise the mix that is served has shifted.
fn loses_throughput(base: &Outcome, other: &Outcome, loss_max: f64) -> Option<String> {
    loses(base.per_minute(is_counted), other.per_minute(is_counted), loss_max)?;
    loses(base.useful(is_counted), other.useful(is_counted), loss_max)
}

fn more_weight(mix: &Mix, base: &Outcome) -> Option<String> {
    mix.clients.iter().find(|client| client.tenant > 0)?;
    let other = changed(mix, base, |mix| mix.shape.weights[0] *= 4);

    let is_own = |record: &Record| record.tenant == 0 && is_counted(record);
    let [before_s, after_s] = [base, &other].map(|outcome| outcome.ttft_quantile_s(0.9, |record| record.kind == PROBE));
    let waits = (after_s > 2.0 * before_s + 1.0).then(|| format!("a p90 TTFT of {after_s:.1} s, from {before_s:.1}"));
    waits.or_else(|| loses(base.useful(is_own), other.useful(is_own), NOISE))
}

/// The users of tenant 0 become tenants, which together keep its weight.
fn split_by_user(mix: &Mix, base: &Outcome) -> Option<String> {
    let other = changed(mix, base, |Mix { shape, clients, .. }| {
        let users = Vec::from_iter(clients.iter_mut().filter(|client| client.tenant == 0 && client.kind != PROBE));
        let own_weight = shape.weights[0];
        for weight in &mut shape.weights[1..] {
            *weight = (*weight * users.len() as u64 / own_weight).clamp(1, 1000);
        }
        shape.weights[0] = 1;
        for user in users {
            user.tenant = shape.weights.len();
            shape.weights.push(1);
        }
    });
    loses_throughput(base, &other, SPLIT_LOSS)
}

fn another_disk(mix: &Mix, base: &Outcome) -> Option<String> {
    if mix.shape.disk_bytes_per_s > 0.0 || mix.clients.iter().all(|client| client.turns <= 1) {
        return None;
    }
    let bytes_per_s = [1e8, 3e8, 1.5e9][mix.seed as usize % 3];
    loses_throughput(base, &changed(mix, base, |mix| mix.shape.disk_bytes_per_s = bytes_per_s), NOISE)
}

fn another_node(mix: &Mix, base: &Outcome) -> Option<String> {
    loses_throughput(base, &changed(mix, base, |mix| mix.shape.nodes += 1), NOISE)
}

/// Only the pools of the decode nodes hold the whole context.
fn no_max_tokens(mix: &Mix, base: &Outcome) -> Option<String> {
    if !mix.shape.is_unlike {
        return None;
    }
    let outcomes = [false, true].map(|is_unlimited| {
        changed(mix, base, |Mix { shape, clients, .. }| {
            shape.blocks = 140_000 / u32::from(shape.block_tokens);
            shape.rows = 8;
            clients.iter_mut().for_each(|client| client.is_unlimited = is_unlimited);
        })
    });
    loses_throughput(&outcomes[0], &outcomes[1], NOISE)
}

fn no_idle_node(_: &Mix, base: &Outcome) -> Option<String> {
    base.idle_beside.clone()
}

fn no_starvation(_: &Mix, base: &Outcome) -> Option<String> {
    let waited_s = base.ttft_max_s(is_counted);
    let longest = base.of(is_counted).find(|record| base.ttft_s(record) >= waited_s && waited_s > base.end_us as f64 / 2e6)?;

    // Its peers tell a request that is passed over from a backlog.
    let is_peer = |record: &Record| (record.tenant, record.kind) == (longest.tenant, longest.kind);
    let [median_s, p90_s] = [0.5, 0.9].map(|share| base.ttft_quantile_s(share, is_peer));
    let (tokens, waits) = (longest.prompt_tokens, base.waits(|record| std::ptr::eq(record, longest)));
    let peers = format!("{:.1} a minute, with a median of {median_s:.0} s and a p90 of {p90_s:.0} s", base.per_minute(is_peer));
    Some(format!("{tokens} tokens wait {waited_s:.0} s ({waits}); its peers: {peers}"))
}

fn small_request(_: &Mix, base: &Outcome) -> Option<String> {
    let is_probe = |record: &Record| record.kind == PROBE;
    let ttft_s = base.ttft_quantile_s(0.9, is_probe);
    (ttft_s > SMALL_TTFT_S).then(|| format!("a p90 TTFT of {ttft_s:.1} s ({})", base.waits(is_probe)))
}

/// The cluster gets an SLO of twice its longest wait. The small requests become urgent, and get one of twice their own.
fn no_needless_refusal(mix: &Mix, base: &Outcome) -> Option<String> {
    if mix.shape.slo.is_some() {
        return None;
    }
    let limit = |ttft_s: f64| Duration::from_secs_f64(2.0 * ttft_s + 1.0).min(Duration::from_secs(600));
    let ttft_ms = limit(base.ttft_max_s(is_counted)).as_millis() as u64;
    let probe_ttft = limit(base.ttft_max_s(|record| record.kind == PROBE));
    let other = changed(mix, base, |Mix { shape, clients, .. }| {
        shape.slo = Some(Slo { ttft_ms, tpot_ms: 10_000, serves_late: false });
        let probe = clients.last_mut().expect("every mix has its probe");
        *probe = Client { priority: -1, ttft_max: Some(probe_ttft), ..*probe };
    });

    let (refused, probes) = (other.refused(is_counted), other.refused(|record| record.kind == PROBE));
    let is_rare = 100 * refused <= other.records.len() && 50 * probes <= other.of(|record| record.kind == PROBE).count();
    (!is_rare).then(|| format!("{refused} of {} refused, {probes} of them small", other.records.len()))
}
