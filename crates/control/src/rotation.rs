//! The rotation by which the failover proxy and the simulator spread requests over gateways.
//!
//! Samples of one prompt that arrive together share a turn. Different gateways would place them before they hear of each other's choice.
//!
//! A session stays at one gateway, which has its tokens and block hashes cached. All proxies choose the same one by rendezvous hashing,
//! with the bound on load of arXiv 1608.01350.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use millrace_types::sampling::mix;

/// How long after a prompt's first sample further ones share its turn. By then its node has reported it to all gateways.
const TOGETHER: Duration = Duration::from_millis(500);
/// Samples that share a turn, so that a flood of one prompt still spreads.
const SAMPLES_MAX: usize = 64;
/// Prompts that are remembered. At more, the oldest is forgotten.
const PROMPTS_MAX: usize = 4096;
/// A gateway takes its sessions while it has at most this percentage of the mean open requests, and so many more.
const LOAD_PERCENT_MAX: usize = 125;
const LOAD_SLACK: usize = 8;
/// The size of the table of recent sessions. Two that collide only count as new again.
const SESSIONS_MAX: usize = 1 << 16;

/// A gateway that may take a request.
#[derive(Clone, Copy, Debug)]
pub struct GatewayLoad {
    key: u64,
    open_requests: usize,
}

impl GatewayLoad {
    /// Every proxy must know the gateway by the same `name`.
    #[must_use]
    pub fn new(name: &[u8], open_requests: usize) -> Self {
        Self { key: name.iter().fold(0, |hash, byte| mix(hash ^ u64::from(*byte))), open_requests }
    }
}

#[derive(Debug, Default)]
pub struct Rotation {
    turns: usize,
    groups: BTreeMap<u64, Group>,
    /// The keys of `groups` with their first arrival, oldest first.
    arrivals: VecDeque<(Instant, u64)>,
    sessions: Vec<u64>,
}

#[derive(Debug)]
struct Group {
    turn: usize,
    samples: usize,
}

impl Rotation {
    /// The turn of the next request. `prompt` is a hash of its prompt, if that is long enough to be worth sharing.
    pub fn next(&mut self, now: Instant, prompt: Option<u64>) -> usize {
        self.next_of(now, prompt, None)
    }

    /// Notes a request with a session id, or 0. Returns whether it continues a session, so that no other has its prompt.
    pub fn continues(&mut self, session: u64) -> bool {
        if session == 0 {
            return false;
        }
        self.sessions.resize(SESSIONS_MAX, 0);
        std::mem::replace(&mut self.sessions[mix(session) as usize % SESSIONS_MAX], session) == session
    }

    /// The index of a session's gateway; `None` without a session id or a gateway.
    #[must_use]
    pub fn home(session: u64, gateways: &[GatewayLoad]) -> Option<usize> {
        let open_requests: usize = gateways.iter().map(|gateway| gateway.open_requests).sum();
        let bound = (open_requests * LOAD_PERCENT_MAX / 100).checked_div(gateways.len())? + LOAD_SLACK;
        let within_bound = (0..gateways.len()).filter(|at| session != 0 && gateways[*at].open_requests <= bound);
        within_bound.max_by_key(|at| mix(session ^ gateways[*at].key))
    }

    /// As [`Self::next`], for a request that may have a [`Self::home`].
    pub fn next_of(&mut self, now: Instant, prompt: Option<u64>, home: Option<usize>) -> usize {
        while let Some(&(arrived, oldest)) = self.arrivals.front()
            && (now >= arrived + TOGETHER || self.arrivals.len() >= PROMPTS_MAX)
        {
            self.arrivals.pop_front();
            self.groups.remove(&oldest);
        }

        if let Some(group) = prompt.and_then(|prompt| self.groups.get_mut(&prompt)) {
            group.samples += 1;
            return group.turn + (group.samples - 1) / SAMPLES_MAX;
        }

        let turn = home.unwrap_or(self.turns);
        self.turns += usize::from(home.is_none());
        if let Some(prompt) = prompt {
            self.groups.insert(prompt, Group { turn, samples: 1 });
            self.arrivals.push_back((now, prompt));
        }
        turn
    }

    /// The turns that have been given out.
    pub const fn turns(&self) -> usize {
        self.turns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_leaves_its_gateway_only_if_that_is_gone_or_overloaded() {
        let gateways = |loads: &[usize]| Vec::from_iter((0..).zip(loads).map(|(name, load)| GatewayLoad::new(&[name], *load)));
        let mut counts = [0; 3];
        for session in 1..=3000 {
            let home = Rotation::home(session, &gateways(&[0, 0, 0])).unwrap();
            let without_last = Rotation::home(session, &gateways(&[0, 0])).unwrap();
            counts[home] += 1;

            assert_eq!(Rotation::home(session, &gateways(&[90, 100, 120])), Some(home));
            assert!(home == 2 || without_last == home);
            assert_eq!(Rotation::home(session, &gateways(&[70, 80, 150])), Some(without_last));
        }
        assert!(counts.iter().all(|count| (900..1100).contains(count)), "{counts:?}");
        assert_eq!(Rotation::home(0, &gateways(&[0, 0])), None);
    }

    #[test]
    fn samples_share_a_turn_while_they_are_few_and_arrive_together() {
        let mut rotation = Rotation::default();
        let now = Instant::now();
        assert_eq!([Some(7), None, Some(8), Some(7), None].map(|prompt| rotation.next(now, prompt)), [0, 1, 2, 0, 3]);

        let flood: Vec<usize> = (0..2 * SAMPLES_MAX).map(|_| rotation.next(now + TOGETHER, Some(7))).collect();
        assert_eq!(flood, [[4; SAMPLES_MAX], [5; SAMPLES_MAX]].concat());
        assert_eq!(rotation.groups.len(), 1);
    }
}
