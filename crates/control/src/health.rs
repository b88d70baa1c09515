//! Faults of nodes that send heartbeats as usual, and SLOs that no node can meet. `millctl doctor` and the alerts report these.

use std::time::Instant;

use millrace_admin::health::Trouble;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::message::{Load, NodeDetails, RECENT_STEPS_MAX, RecentStep, Work};

use crate::gateway::Gateway;

/// An engine is slow if its decode steps take this many times as long as is expected, and at least so long.
const SLOW_DECODE: u64 = 4;
const SLOW_STEP_MIN_US: u64 = 50_000;
/// The same for prompt tokens, whose time varies more.
const SLOW_PREFILL: u64 = 8;
/// An engine is also slow if even the fastest of its recent steps of one size takes this many times as long as on its peers, and at
/// least so long.
const SLOW_RECENT: u64 = 3;
const SLOW_RECENT_MIN_US: u64 = 20_000;
/// The peers that recent steps are compared with.
const PEERS_MAX: usize = 7;
/// A peer's step says nothing of one that is more than this many times as large.
const SCALE_MAX: f64 = 2.0;
/// Less context and fewer pairs than these add nothing to a step.
const FREE_CONTEXT_TOKENS: u64 = 1 << 10;
const FREE_PAIRS: u64 = 1 << 18;

/// What a usable node has reported.
struct Report<'a> {
    node: &'a Node,
    load: Load,
    work: Option<Work>,
    details: NodeDetails,
}

impl Gateway {
    /// Of all models. Takes the state's lock. O(nodes²) for the nodes of one model that have work.
    pub fn troubles(&self, now: Instant) -> Vec<Trouble> {
        let gateways: Vec<Self> = self.models.iter().filter_map(|served| self.bind(served, None).ok()).collect();
        let cluster = self.cluster.read();
        let mut troubles = self.senders_to_blame(now, &cluster);
        for gateway in gateways {
            let reports: Vec<Report> = gateway.pool(&cluster).filter_map(|node| self.report(now, node)).collect();
            troubles.extend(
                reports.iter().filter_map(|own| own.stalled().or_else(|| own.slow(&reports)).or_else(|| own.was_slow(&reports))),
            );
            troubles.extend(unmeetable(&cluster, gateway.served.name(), &reports));
            troubles.extend(gateway.served.io_waits.lock().troubles(now, gateway.served.name()));
        }
        troubles
    }

    fn senders_to_blame(&self, now: Instant, cluster: &Cluster) -> Vec<Trouble> {
        let trouble = |blamed: crate::pairs::Blamed| {
            let receivers = blamed.receivers.iter().filter_map(|id| Some(cluster.node(*id)?.name.clone())).collect();
            Some(Trouble::CannotSend { node: cluster.current(blamed.sender.0, blamed.sender.1)?.name.clone(), receivers })
        };
        self.routing.pairs.blamed(now).into_iter().filter_map(trouble).collect()
    }

    fn report<'a>(&self, now: Instant, node: &'a Node) -> Option<Report<'a>> {
        let seen = self.nodes.seen(now, &node.name, node.epoch).filter(|seen| node.state.alive() && seen.usable())?;
        Some(Report { node, load: seen.load, work: self.nodes.work(node), details: self.nodes.details(&node.name, node.epoch)? })
    }
}

impl Report<'_> {
    fn stalled(&self) -> Option<Trouble> {
        let seconds = self.details.engine_stalled_s;
        (seconds > 0).then(|| Trouble::EngineStalled { node: self.node.name.clone(), seconds })
    }

    /// Compared with the median of the nodes that have the same ranks and devices.
    fn slow(&self, all: &[Self]) -> Option<Trouble> {
        let slow = |phase: &str, took_us: u64, factor: u64, of_peer: &dyn Fn(&Self) -> u64| {
            let peers = all.iter().filter(|other| other.node.node != self.node.node && self.is_like(other));
            let mut times: Vec<u64> = peers.map(of_peer).filter(|us| *us > 0).collect();
            times.sort_unstable();
            let expected_us = *times.get(times.len() / 2)?;
            let is_slow = took_us >= expected_us.saturating_mul(factor).max(SLOW_STEP_MIN_US);
            let is_slow = is_slow && !self.has_faster_step(phase, took_us);
            is_slow.then(|| Trouble::EngineSlow { node: self.node.name.clone(), phase: phase.into(), took_us, expected_us })
        };
        let decode = || slow("decode", self.load.decode_step_us, SLOW_DECODE, &|peer| peer.step_us_with(self));
        let prefill = || slow("prefill", self.load.prefill_ns_per_token, SLOW_PREFILL, &|peer| peer.load.prefill_ns_per_token);
        (self.load.running > 0).then(decode).flatten().or_else(|| (self.load.queued_tokens > 0).then(prefill).flatten())
    }

    /// Whether a step of its present size took less than half as long. One stall of the process raises the mean, but not every step.
    fn has_faster_step(&self, phase: &str, mean_us: u64) -> bool {
        let mut steps = self.details.recent_steps.iter().map(shown_time);
        steps.find(|(own, _)| *own == phase).is_some_and(|(_, fastest_us)| fastest_us < mean_us / 2)
    }

    /// Compares recent steps of like size, so it needs no work at this instant. The ranks of a data-parallel group wait for one another,
    /// and so cannot be told apart.
    fn was_slow(&self, all: &[Self]) -> Option<Trouble> {
        let has_steps = |report: &Self| !report.details.recent_steps.is_empty() && report.details.data_parallel.is_none();
        if !has_steps(self) {
            return None;
        }
        let peers = all.iter().filter(|other| other.node.node != self.node.node && has_steps(other) && self.is_like(other));
        let peers: Vec<&[RecentStep]> = peers.take(PEERS_MAX).map(|peer| &peer.details.recent_steps[..]).collect();
        let (step, expected_us) = slow_step(&self.details.recent_steps, &peers)?;
        let (phase, took_us) = shown_time(&step);
        let (_, expected_us) = shown_time(&RecentStep { elapsed_us: expected_us, ..step });
        Some(Trouble::EngineSlow { node: self.node.name.clone(), phase: phase.into(), took_us, expected_us })
    }

    fn is_like(&self, other: &Self) -> bool {
        let gpu = |report: &Self| report.details.gpu.as_ref().map(|gpu| gpu.name.clone());
        self.details.ranks == other.details.ranks && gpu(self) == gpu(other)
    }

    /// The longer of its own decode step and the one that it would have with the sequences of `other`.
    fn step_us_with(&self, other: &Self) -> u64 {
        let predicted = self.work.filter(|own| own.times.knows_decode).zip(other.work).map_or(0, |(own, mut theirs)| {
            (theirs.times, theirs.accepted_permille) = (own.times, 0);
            theirs.token_us(0, 0)
        });
        self.load.decode_step_us.max(predicted)
    }

    /// The time between two tokens of one short sequence, if it has measured that.
    fn least_tpot_us(&self) -> Option<u64> {
        let mut work = self.work.filter(|work| work.times.knows_decode)?;
        (work.sequences, work.context_tokens) = (0, 0);
        Some(work.token_us(1, 1))
    }
}

/// A step's phase, and its time as [`Trouble::EngineSlow`] has it: for a prefill, that of a thousand tokens.
fn shown_time(step: &RecentStep) -> (&'static str, u64) {
    let (phase, tokens) = if step.prompt_tokens == 0 { ("decode", 1_000) } else { ("prefill", step.prompt_tokens) };
    (phase, (step.elapsed_us.saturating_mul(1_000) / tokens).max(1))
}

/// The first of `own` that is slow beside the median of the peers that ran its like, with their time.
fn slow_step(own: &[RecentStep], peers: &[&[RecentStep]]) -> Option<(RecentStep, u64)> {
    own.iter().take(RECENT_STEPS_MAX).filter(|step| step.elapsed_us >= SLOW_RECENT_MIN_US).find_map(|step| {
        let at_peer = |steps: &&[RecentStep]| steps.iter().take(RECENT_STEPS_MAX).filter_map(|other| bound_us(step, other)).min();
        let mut times: Vec<u64> = peers.iter().filter_map(at_peer).collect();
        times.sort_unstable();
        let expected_us = *times.get(times.len().saturating_sub(1) / 2)?;
        (step.elapsed_us >= expected_us.saturating_mul(SLOW_RECENT)).then_some((*step, expected_us))
    })
}

/// The longest that `step` would take on the node that ran `other`. No more work takes no longer, and twice the work at most twice as
/// long. A fitted model gives no such bound, because it guesses at the sizes that its node has not run.
fn bound_us(step: &RecentStep, other: &RecentStep) -> Option<u64> {
    let size = |step: &RecentStep| {
        [step.sequences, step.context_tokens.max(FREE_CONTEXT_TOKENS), step.prompt_tokens, step.prompt_pairs.max(FREE_PAIRS)]
    };
    let ratios = size(step).into_iter().zip(size(other)).filter(|(own, _)| *own > 0);
    let scale = ratios.map(|(own, theirs)| own as f64 / theirs as f64).fold(1.0, f64::max);
    (scale <= SCALE_MAX).then_some((other.elapsed_us as f64 * scale) as u64)
}

/// A first token takes at least one step, too.
fn unmeetable(cluster: &Cluster, model: &str, reports: &[Report]) -> Vec<Trouble> {
    let least_us = reports.iter().filter_map(Report::least_tpot_us).min();
    let Some((slo, least_us)) = cluster.config().slo().zip(least_us) else { return Vec::new() };
    let missed = [("slo.ttft_ms", slo.ttft_us), ("slo.tpot_ms", slo.tpot_us)].into_iter().filter(|(_, limit)| *limit < least_us);
    missed
        .map(|(setting, limit_us)| Trouble::SloUnmeetable { model: model.into(), setting: setting.into(), limit_us, least_us })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// About Llama 8B on an H100, `slowdown` times as slow.
    fn step([sequences, context, prompt_tokens, cached]: [u64; 4], slowdown: u64) -> RecentStep {
        let (context_tokens, prompt_pairs) = (sequences * context, prompt_tokens * (cached + prompt_tokens / 2));
        let us = 1_000 + (22 * (sequences + prompt_tokens)).max(6_000) + context_tokens / 25 + prompt_pairs / 1_000;
        RecentStep { sequences, context_tokens, prompt_tokens, prompt_pairs, elapsed_us: us * slowdown }
    }

    const SIZES: [[u64; 4]; 8] = [
        [1, 30, 0, 0],
        [1, 60_000, 0, 0],
        [1, 100_000, 0, 0],
        [64, 100_000, 0, 0],
        [0, 0, 30, 0],
        [0, 0, 2_048, 0],
        [0, 0, 700, 100_000],
        [8, 2_000, 512, 4_000],
    ];

    #[test]
    fn a_sound_node_is_never_slow_whatever_work_it_and_its_peer_had() {
        for own in SIZES {
            for theirs in SIZES {
                assert_eq!(slow_step(&[step(own, 1)], &[&[step(theirs, 1)]]), None, "{own:?} {theirs:?}");
            }
        }
    }

    #[test]
    fn a_node_that_is_five_times_slower_is_found_at_every_size() {
        let sound = SIZES.map(|size| step(size, 1));
        let slow = SIZES.map(|size| step(size, 5));
        for own in slow {
            assert!(slow_step(&[own], &[&sound, &slow]).is_some(), "{own:?}");
        }
        assert!(slow_step(&[slow[2]], &[&[sound[1]]]).is_some(), "a peer with a shorter history");
        assert_eq!(slow_step(&sound, &[&slow]), None);
    }
}
