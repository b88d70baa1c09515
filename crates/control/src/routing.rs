//! What this gateway has learned for its next decisions: which prefixes are hot, and what it decided before.
//! The rules are `crate::route`'s; here are their locks, their clock and their counters.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::route::Decision;
use crate::route::hot::{Hot, HotPrefixes};
use crate::route::policy::Policy;
use millrace_types::ids::{BlockHash, NodeId, RequestId, Time};
use parking_lot::Mutex;

use super::decisions::Decisions;
use super::observe::{BeliefCounts, Learned};
use super::quarantine::Quarantine;
use super::reads::StoredPrompts;

/// Added to the predicted time of a copy: until the index shows it.
const COPY_SHOWS_AFTER: Duration = Duration::from_secs(1);
/// A copy that takes longer is no longer believed in.
const COPY_WAIT_MAX: Duration = Duration::from_secs(60);

/// See the module.
pub struct Routing {
    started: Instant,
    hot: Mutex<HotPrefixes>,
    pub decisions: Decisions,
    beliefs: Mutex<BeliefCounts>,
    policy: OnceLock<Policy>,
    serves_late: AtomicBool,
    pub(crate) scale_to_zero: OnceLock<crate::standby::ScaleToZero>,
    pub(crate) weights_timeout: OnceLock<std::time::Duration>,
    pub(crate) rollouts: OnceLock<Vec<String>>,
    pub(crate) stored: Mutex<StoredPrompts>,
    /// When requests last overlapped on nodes that share cores.
    pub(crate) overlapped: Mutex<Option<Instant>>,
    /// See [`Gateway::wake_with`](crate::gateway::Gateway::wake_with).
    pub(crate) wake: OnceLock<Box<dyn Fn(RequestId) + Send + Sync>>,
    /// Requests that have ended nodes.
    pub quarantine: Quarantine,
    pub zones: super::zones::Zones,
    pub pauses: super::pause::Pauses,
    pub(crate) pairs: super::pairs::Pairs,
    pub(crate) stalls: Mutex<super::stall::Stalls>,
    /// Locked after the cluster's state.
    pub(crate) outage: Mutex<super::outage::Outages>,
    pub(crate) reported_prompts: Mutex<super::place::samples::ReportedPrompts>,
}

/// The hot prefix of a prompt, and where it is being computed.
#[derive(Clone, Debug, Default)]
pub struct HotNow {
    pub hot: Option<Hot>,
    pub copying: Vec<NodeId>,
}

impl Routing {
    /// The state of a gateway that has learned nothing yet.
    pub fn new(started: Instant, decisions: Decisions) -> Self {
        Self {
            started,
            hot: Mutex::default(),
            decisions,
            beliefs: Mutex::default(),
            stored: Mutex::default(),
            overlapped: Mutex::default(),
            wake: OnceLock::new(),
            quarantine: Quarantine::default(),
            zones: super::zones::Zones::default(),
            pauses: super::pause::Pauses::default(),
            pairs: super::pairs::Pairs::default(),
            stalls: Mutex::default(),
            outage: Mutex::default(),
            reported_prompts: Mutex::default(),
            policy: OnceLock::new(),
            serves_late: AtomicBool::new(false),
            scale_to_zero: OnceLock::new(),
            weights_timeout: OnceLock::new(),
            rollouts: OnceLock::new(),
        }
    }

    pub(crate) fn time(&self, now: Instant) -> Time {
        Time(now.saturating_duration_since(self.started).as_micros() as u64)
    }

    /// Takes what one message taught.
    pub fn learn(&self, learned: Learned) {
        if let Some(more) = &learned.believed {
            let mut counts = self.beliefs.lock();
            counts.prefill_belief += more.prefill_belief;
            counts.prefill_found += more.prefill_found;
            counts.decode_belief += more.decode_belief;
            counts.decode_found += more.decode_found;
        }
        if let Some((no, observed)) = learned.observed {
            self.decisions.learned(no, observed);
        }
    }

    /// What is hot of a prompt; counts it as asked for once more when it is `new`.
    pub fn hot(&self, now: Instant, names: &[BlockHash], new: bool) -> HotNow {
        let (mut prefixes, time) = (self.hot.lock(), self.time(now));
        let hot = if new { prefixes.asked(time, names) } else { prefixes.look(names) };
        let copying = hot.map_or_else(Vec::new, |hot| prefixes.copies(time, names[hot.blocks as usize - 1]));
        HotNow { hot, copying }
    }

    /// A request went where the hot prefix is not known to be: soon it will be.
    pub fn placed(&self, now: Instant, names: &[BlockHash], hot: Option<Hot>, decision: &Decision) {
        let Some(hot) = hot.filter(|hot| decision.prefill_cached_blocks < hot.blocks) else { return };
        let takes = Duration::from_micros(decision.cost.ttft_us).saturating_add(COPY_SHOWS_AFTER).min(COPY_WAIT_MAX);
        let until = self.time(now).after(takes.as_micros() as u64);
        self.hot.lock().copying(self.time(now), names[hot.blocks as usize - 1], decision.prefill, until);
    }

    /// Says how requests are placed from now on; only the first word counts.
    pub fn place_by(&self, policy: Policy) {
        let _ = self.policy.set(policy);
    }

    /// How requests are placed.
    pub fn policy(&self) -> Policy {
        self.policy.get().copied().unwrap_or_default()
    }

    /// Whether a request that cannot meet the cluster's SLO is served late instead of being refused. By default it is refused.
    pub fn serve_late(&self, serves_late: bool) {
        self.serves_late.store(serves_late, Ordering::Relaxed);
    }

    pub fn serves_late(&self) -> bool {
        self.serves_late.load(Ordering::Relaxed)
    }

    pub fn beliefs(&self) -> BeliefCounts {
        *self.beliefs.lock()
    }
}
