//! How many nodes each phase of a model needs, for the autoscaler. Pure arithmetic on their reports.

use millrace_types::message::{Load, Role, RoleReport};

/// The utilisation that recommended pool sizes aim at.
const TARGET: f64 = 0.7;
/// Queued prompts count as work to be done within this many seconds.
const BACKLOG_S: f64 = 10.0;
/// Without an SLO a decode step may take this many times its floor.
const STEP_FLOORS: f64 = 4.0;

/// A usable node.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    /// The role of its certificate.
    pub preferred: Role,
    pub report: RoleReport,
    pub load: Load,
    /// The time that any of its steps takes.
    pub floor_us: u64,
}

/// Fully used nodes that each phase needs.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Demand {
    pub prefill: f64,
    /// By compute within the SLO, KV blocks or sequences, whichever needs most.
    pub decode: f64,
}

/// Requests that wait at a gateway.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Queued {
    pub(super) requests: u64,
    pub(super) tokens: u64,
}

impl Member {
    fn prefill(&self) -> f64 {
        let load = &self.load;
        let backlog_s = load.queued_tokens as f64 * load.prefill_ns_per_token as f64 / 1e9;
        f64::from(self.report.prefill_permille.min(1000)) / 1e3 + (backlog_s / BACKLOG_S).min(1.0)
    }

    fn decode(&self, tpot_slo_us: Option<u64>) -> f64 {
        let (load, floor_us) = (&self.load, self.floor_us as f64);
        // Every step pays the floor, so only the rest of a step's time is capacity.
        let usable = tpot_slo_us.map_or(1.0 - 1.0 / STEP_FLOORS, |slo_us| (1.0 - floor_us / slo_us as f64).max(0.2));
        let compute = f64::from(self.report.decode_permille.min(1000)) / 1e3 / usable;
        let sequences = f64::from(load.running) / f64::from(self.report.sequences_max.max(1));
        let idle = f64::from(load.free_blocks) + f64::from(load.evictable_blocks) + f64::from(load.pinned_blocks);
        let blocks = if load.running == 0 { 0.0 } else { 1.0 - idle / f64::from(load.total_blocks.max(1)) };
        compute.max(sequences).max(blocks)
    }
}

impl Demand {
    pub fn of(members: &[Member], tpot_slo_us: Option<u64>) -> Self {
        let decode = members.iter().map(|member| member.decode(tpot_slo_us)).sum();
        Self { prefill: members.iter().map(Member::prefill).sum(), decode }
    }

    /// What `part` of this gateway's `all` requests cause. The nodes do not say whose work they do, so the requests of other gateways
    /// are taken to be alike. A gateway without requests sees no demand, and the autoscaler follows the one that sees most.
    pub(super) fn share(self, part: u64, all: u64) -> Self {
        let share = part as f64 / all.max(1) as f64;
        Self { prefill: self.prefill * share, decode: self.decode * share }
    }

    /// With the requests that wait at the gateway, as if they ran on nodes like `members`. They add at most as much again.
    pub(super) fn with_queued(self, members: &[Member], queued: Queued) -> Self {
        let ns_per_token = members.iter().map(|member| member.load.prefill_ns_per_token).filter(|ns| *ns > 0).min().unwrap_or(0);
        let sequences = members.iter().map(|member| f64::from(member.load.running)).sum::<f64>().max(1.0);
        let prefill = queued.tokens as f64 * ns_per_token as f64 / 1e9 / BACKLOG_S;
        let decode = self.decode * queued.requests as f64 / sequences;
        Self { prefill: self.prefill + prefill.min(self.prefill), decode: self.decode + decode.min(self.decode) }
    }

    /// The size that the pool of a role should have; at least 1.
    pub fn recommended(&self, role: Role) -> u32 {
        let needed = if role == Role::Prefill { self.prefill } else { self.decode };
        ((needed / TARGET).ceil() as u32).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recommended_sizes_follow_the_work_and_not_the_split() {
        for prefills in [3, 0] {
            let member = |at| {
                let role = if at < prefills { Role::Prefill } else { Role::Decode };
                let mut report = RoleReport::new(role, 64);
                (report.prefill_permille, report.decode_permille) = (300, 600);
                Member { preferred: role, report, load: Load::default(), floor_us: 0 }
            };
            let demand = Demand::of(&[0, 1, 2, 3].map(member), None);
            assert_eq!([Role::Prefill, Role::Decode].map(|role| demand.recommended(role)), [2, 5]);
        }
        assert_eq!(Demand::of(&[], None).recommended(Role::Prefill), 1);
    }
}
