//! Suspects as gateways send them to one another, so that a request that moves to another gateway keeps the deaths under it.

use std::time::{Duration, Instant};

use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::message::Peer;
use serde::{Deserialize, Serialize};

use super::{ENTRIES_MAX, PASSED_TIME, QUARANTINE_TIME, Quarantined, Suspect, Table, VERDICT_TIMEOUT};
use crate::request::Death;

/// A [`Death`], with ages for its times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Evidence {
    node: u32,
    epoch: u64,
    name: String,
    placed: Duration,
    noticed: Duration,
    is_reported: bool,
    is_in_group: bool,
    before_first_token: bool,
}

impl Evidence {
    fn of(now: Instant, death: &Death) -> Self {
        Self {
            node: death.node.node.0,
            epoch: death.node.epoch.0,
            name: death.node.name.clone(),
            placed: now.saturating_duration_since(death.placed),
            noticed: now.saturating_duration_since(death.noticed),
            is_reported: death.is_reported,
            is_in_group: death.is_in_group,
            before_first_token: death.before_first_token,
        }
    }

    fn death(&self, now: Instant) -> Option<Death> {
        Some(Death {
            node: Peer { node: NodeId(self.node), epoch: Epoch(self.epoch), name: self.name.clone(), address: String::new() },
            placed: now.checked_sub(self.placed)?,
            noticed: now.checked_sub(self.noticed)?,
            is_reported: self.is_reported,
            is_in_group: self.is_in_group,
            before_first_token: self.before_first_token,
        })
    }
}

impl Suspect {
    pub(super) fn is_own(&self) -> bool {
        !self.is_learned && !self.deaths.is_empty()
    }

    /// How long it is remembered while no request has its turn.
    pub(super) fn lifetime(&self) -> Duration {
        match (self.is_learned, self.deaths.is_empty()) {
            (true, _) => VERDICT_TIMEOUT,
            (false, true) => PASSED_TIME,
            (false, false) => QUARANTINE_TIME,
        }
    }
}

impl Table {
    /// The newest of the suspects that this gateway has found or cleared.
    pub(super) fn own_suspects(&self, now: Instant) -> Vec<Quarantined> {
        let mut own = Vec::from_iter(self.suspects.iter().filter(|(_, suspect)| !suspect.is_learned));
        own.sort_by_key(|(_, suspect)| std::cmp::Reverse(suspect.changed));
        let about = |(key, suspect): (&BlockHash, &Suspect)| Quarantined {
            key: key.0,
            request: String::new(),
            tenant: String::new(),
            model: String::new(),
            nodes: Vec::new(),
            left_ms: 0,
            is_suspended: false,
            evidence: suspect.deaths.iter().map(|death| Evidence::of(now, death)).collect(),
            passed: suspect.deaths.is_empty().then(|| now.saturating_duration_since(suspect.changed)),
        };
        own.into_iter().take(ENTRIES_MAX).map(about).collect()
    }

    /// Forgets a suspect that has passed at another gateway since its last death. Otherwise equal requests would inherit those deaths,
    /// and carry them from gateway to gateway until an unrelated one convicts them.
    pub(super) fn learn_pass(&mut self, now: Instant, about: &Quarantined) {
        let Some(passed) = about.passed.and_then(|age| now.checked_sub(age)) else { return };
        let key = BlockHash(about.key);
        let Some(suspect) = self.suspects.get(&key).filter(|suspect| suspect.tried.is_none()) else { return };
        if suspect.deaths.iter().map(|death| death.noticed).max().is_some_and(|last| last <= passed) {
            self.suspects.remove(&key);
        }
    }

    /// What this gateway has seen itself stays, unless the other knows of more deaths.
    pub(super) fn learn_suspect(&mut self, now: Instant, about: &Quarantined) {
        let key = BlockHash(about.key);
        let deaths = Vec::from_iter(about.evidence.iter().filter_map(|evidence| evidence.death(now)));
        let gives_way =
            |known: &Suspect| known.is_learned || known.is_own() && known.tried.is_none() && known.deaths.len() < deaths.len();
        if self.entry(now, key).is_none() && self.suspects.get(&key).is_none_or(gives_way) {
            self.make_room();
            self.suspects.insert(key, Suspect { deaths, tried: None, changed: now, is_learned: true });
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::RequestId;
    use millrace_types::sampling::Sampling;

    use super::*;
    use crate::quarantine::Quarantine;
    use crate::request::RequestState;
    use crate::types::RequestSpec;

    #[test]
    fn a_request_keeps_its_deaths_at_another_gateway() {
        let (began, key, [first, second]) = (Instant::now(), BlockHash([7; 16]), <[Quarantine; 2]>::default());
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: false };
        let request = |id| RequestState::new(began, RequestId(id), RequestSpec::new("tenant".into(), vec![1], sampling.clone()));
        let (mut suspect, now) = (request(1), began + Duration::from_secs(2));
        for node in 1..=2 {
            let node = Peer { node: NodeId(node), epoch: Epoch(1), name: format!("node-{node}"), address: String::new() };
            let death =
                Death { node, placed: began, noticed: now, is_reported: false, is_in_group: false, before_first_token: true };
            suspect.deaths.list.push(death);
        }
        first.0.lock().take_turn(now, key, &mut suspect);
        let list = first.due(now).expect("a new suspect is sent at once");
        assert_eq!(first.due(now), None);

        second.learn(now, list.clone());
        assert_eq!((second.list(now), second.due(now)), (Vec::new(), None), "it is neither refused nor passed on");
        second.due(now + VERDICT_TIMEOUT);
        assert!(second.is_empty());

        second.learn(now, list);
        let mut moved = request(2);
        second.0.lock().take_turn(now, key, &mut moved);
        assert!(moved.deaths.is_guilty());
        assert_eq!((moved.deaths.list[1].placed, moved.deaths.list[1].node.node), (began, NodeId(2)));
    }

    #[test]
    fn a_pass_clears_a_suspect_at_other_gateways_unless_a_node_has_died_since() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let report = |deaths: Vec<Death>, changed: Instant| {
            let gateway = Quarantine::default();
            gateway.0.lock().suspects.insert(BlockHash([7; 16]), Suspect { deaths, tried: None, changed, is_learned: false });
            gateway.due(at(4)).expect("a change is sent at once")
        };
        for (noticed, is_cleared) in [(at(1), true), (at(3), false)] {
            let node = Peer { node: NodeId(1), epoch: Epoch(1), name: "node".into(), address: String::new() };
            let death = Death { node, placed: began, noticed, is_reported: false, is_in_group: false, before_first_token: true };
            let other = Quarantine::default();
            other.learn(at(4), report(vec![death], noticed));
            assert!(!other.is_empty());
            other.learn(at(4), report(Vec::new(), at(2)));
            assert_eq!(other.is_empty(), is_cleared);
        }
    }
}
