//! The gateways and proxies that a load needs. The simulator does not charge for them, so this uses the costs in `docs/tuning.md`.

use std::fmt::{self, Display, Formatter};

use millload::plan::Plan;

const MIB: f64 = (1 << 20) as f64;
const GIB: f64 = (1 << 30) as f64;

/// What one kind of process spends.
struct Costs {
    turn_s: f64,
    prompt_token_s: f64,
    output_token_s: f64,
    /// Of a memory limit, for each token of an open request.
    limit_bytes_per_token: f64,
}

/// A gateway's two caches take a sixteenth of its limit each, and need 5 bytes for a token.
const GATEWAY: Costs = Costs { turn_s: 5e-3, prompt_token_s: 120e-9, output_token_s: 60e-6, limit_bytes_per_token: 80.0 };
const PROXY: Costs = Costs { turn_s: 1e-3, prompt_token_s: 20e-9, output_token_s: 40e-6, limit_bytes_per_token: 16.0 };
/// Of a memory limit, for an open request without its prompt.
const LIMIT_BYTES_PER_REQUEST: f64 = MIB / 4.0;
/// What a turn costs each gateway that does not serve it, and what a node costs every gateway.
const FOREIGN_TURN_S: f64 = 3e-3;
const CORES_PER_NODE: f64 = 0.0025;
/// The share of its cores that a process should use.
const UTILIZATION: f64 = 0.6;
/// A replica is added rather than giving each more cores or memory for its own requests than this.
const OWN_CORES_MAX: f64 = 8.0;
const OWN_BYTES_MAX: f64 = 32.0 * GIB;
const VOTERS_MAX: u32 = 7;
const LEARNERS_MAX: u32 = 15;
const PROXIES_MIN: u32 = 2;

/// The traffic of a whole cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// Agents, each of which may have a request open.
    open_requests: f64,
    turns_per_s: f64,
    /// Means for a turn.
    prompt_tokens: f64,
    output_tokens: f64,
}

impl Demand {
    pub fn new(plan: &Plan, open_requests: f64, turns_per_s: f64) -> Self {
        let turns = plan.requests.len().max(1) as f64;
        let prompt_tokens = plan.requests.iter().map(|turn| turn.prompt_tokens() as f64).sum::<f64>() / turns;
        let output_tokens = plan.requests.iter().map(|turn| f64::from(turn.out)).sum::<f64>() / turns;
        Self { open_requests, turns_per_s, prompt_tokens, output_tokens }
    }

    fn cores(&self, costs: &Costs) -> f64 {
        let turn_s = costs.turn_s + self.prompt_tokens * costs.prompt_token_s + self.output_tokens * costs.output_token_s;
        self.turns_per_s * turn_s / UTILIZATION
    }

    fn bytes(&self, costs: &Costs) -> f64 {
        self.open_requests * (LIMIT_BYTES_PER_REQUEST + self.prompt_tokens * costs.limit_bytes_per_token)
    }

    /// The replicas that carry it. Several get a spare one.
    fn replicas(&self, costs: &Costs) -> u32 {
        let needed = (self.cores(costs) / OWN_CORES_MAX).max(self.bytes(costs) / OWN_BYTES_MAX).ceil() as u32;
        needed + u32::from(needed > 1)
    }
}

/// The replicas of one kind of process, and what each gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replicas {
    pub count: u32,
    pub cores: u32,
    pub gib: u32,
}

#[derive(Clone, Copy, Debug)]
pub struct ControlPlane {
    pub gateways: Replicas,
    /// Those of the gateways that vote.
    pub voters: u32,
    pub proxies: Replicas,
}

impl ControlPlane {
    /// Each process is sized for the loss of another. A gateway needs `idle_bytes` without any request.
    pub fn new(demand: Demand, gateways_min: u32, nodes: u32, idle_bytes: u64) -> Self {
        let replicas = |costs: &Costs, count: u32, fixed_cores: f64, fixed_bytes: f64| {
            let survivors = f64::from((count - 1).max(1));
            Replicas {
                count,
                cores: (fixed_cores + demand.cores(costs) / survivors).ceil().max(1.0) as u32,
                gib: ((fixed_bytes + demand.bytes(costs) / survivors) / GIB).ceil() as u32,
            }
        };

        let wanted = demand.replicas(&GATEWAY).max(gateways_min);
        let voters = (gateways_min.max(wanted.min(3)).min(VOTERS_MAX) - 1) | 1;
        let shared_cores = (demand.turns_per_s * FOREIGN_TURN_S + f64::from(nodes) * CORES_PER_NODE) / UTILIZATION;
        let mut gateways = replicas(&GATEWAY, wanted.min(voters + LEARNERS_MAX), shared_cores, idle_bytes as f64);
        gateways.cores = gateways.cores.max(2);
        Self { gateways, voters, proxies: replicas(&PROXY, demand.replicas(&PROXY).max(PROXIES_MIN), 0.0, GIB / 2.0) }
    }
}

impl Replicas {
    /// As the chart takes them.
    pub fn resources(&self) -> String {
        let Self { cores, gib, .. } = self;
        format!("{{requests: {{cpu: {cores}, memory: {gib}Gi}}, limits: {{memory: {gib}Gi}}}}")
    }
}

impl Display for ControlPlane {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let each = |Replicas { count, cores, gib }| format!("{count} x ({cores} CPU, {gib} GiB)");
        write!(out, "Coordinators: {}. Proxies: {}.", each(self.gateways), each(self.proxies))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sized(agents: f64, gateways_min: u32) -> ControlPlane {
        let demand = Demand { open_requests: agents, turns_per_s: agents / 25.0, prompt_tokens: 65_000.0, output_tokens: 250.0 };
        ControlPlane::new(demand, gateways_min, (agents / 42.0) as u32, 1 << 30)
    }

    #[test]
    fn more_agents_get_more_memory_and_then_gateways_that_do_not_vote() {
        let [few, thousands, paper] = [10.0, 2000.0, 48_000.0].map(|agents| sized(agents, 3));
        assert_eq!((few.gateways, few.proxies), (Replicas { count: 3, cores: 2, gib: 2 }, Replicas { count: 2, cores: 1, gib: 1 }));
        assert_eq!((thousands.gateways.count, thousands.gateways.gib, thousands.proxies.gib), (3, 7, 3));
        assert!(paper.voters == 3 && (8..=18).contains(&paper.gateways.count) && paper.proxies.count > 2, "{paper:?}");
    }

    #[test]
    fn the_voters_are_a_number_that_the_chart_takes() {
        assert_eq!([1, 2, 3, 4, 5, 7, 12].map(|gateways| sized(10.0, gateways).voters), [1, 1, 3, 3, 5, 7, 7]);
    }
}
