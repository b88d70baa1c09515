//! The rules of `--auto-join`: what a coordinator without a log does, and how the leader admits it.
//!
//! Only the lowest ordinal bootstraps, as a cluster of one, and only when every peer confirms that it has no log. Every other empty
//! replica takes a Raft id that no member ever had, so a lost vote cannot be cast again. As in etcd, the lost member is removed
//! before its replacement is added. The only persistent state is the log, so any step can be repeated after a crash.

use std::collections::BTreeMap;

use millrace_cluster::cluster::MemberChange;
use millrace_types::ids::ReplicaId;
use serde::{Deserialize, Serialize};

/// What a peer answers to a replica without a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerState {
    /// It has no log either.
    Empty {
        /// Differs after each restart of the peer.
        instance: u64,
        /// The ordinals in its `--peers`, ascending.
        ordinals: Vec<u64>,
    },
    /// It has a log, and a linearizable read shows that this id was never used.
    Offer(u64),
    /// It has a log, but no quorum.
    NoQuorum,
}

/// One answer from each peer, by ordinal; for an unreachable peer, the error.
pub type Round = BTreeMap<u64, Result<PeerState, String>>;

/// What a replica without a log does after a [`Round`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Create a cluster whose only voter is this replica.
    Bootstrap,
    /// Create an empty log under this id and ask to be admitted.
    Join(ReplicaId),
    /// Ask again. The text tells the operator why.
    Wait(String),
}

/// The state of a replica without a log.
#[derive(Clone, Debug)]
pub struct Discovery {
    ordinal: u64,
    ordinals: Vec<u64>,
    previous: Round,
}

impl Discovery {
    /// `ordinals` are those of `--peers`, ascending, and include this replica's `ordinal`.
    #[must_use]
    pub fn new(ordinal: u64, ordinals: Vec<u64>) -> Self {
        Self { ordinal, ordinals, previous: Round::new() }
    }

    /// Decides on a round that began after the previous one ended.
    pub fn handle(&mut self, round: &Round) -> Decision {
        let previous = std::mem::replace(&mut self.previous, round.clone());
        let offers = round.values().filter_map(|state| if let Ok(PeerState::Offer(id)) = state { Some(*id) } else { None });
        if let Some(id) = offers.max() {
            return Decision::Join(ReplicaId(id));
        }
        let peers = self.ordinals.iter().filter(|peer| **peer != self.ordinal);
        let obstacles: Vec<_> = peers.filter_map(|peer| Some(format!("peer {peer} {}", self.obstacle(round.get(peer))?))).collect();
        if !obstacles.is_empty() {
            return Decision::Wait(obstacles.join("; "));
        }
        match self.ordinals.first() {
            Some(first) if *first != self.ordinal => Decision::Wait(format!("no peer has a log; peer {first} will bootstrap")),
            // A process never loses a log, so two equal rounds prove that all peers were empty at the same moment.
            _ if *round == previous => Decision::Bootstrap,
            _ => Decision::Wait("confirming that no peer has a log".into()),
        }
    }

    /// Why this answer rules out a bootstrap.
    fn obstacle(&self, answer: Option<&Result<PeerState, String>>) -> Option<String> {
        Some(match answer {
            Some(Ok(PeerState::Empty { ordinals, .. })) if *ordinals == self.ordinals => return None,
            Some(Ok(PeerState::Empty { ordinals, .. })) => format!("has --peers {ordinals:?}, not {:?}", self.ordinals),
            Some(Ok(_)) => "has a log but no quorum (if most volumes are lost, use `millctl snapshot save` and `restore`)".into(),
            Some(Err(error)) => format!("is unreachable and may have a log ({error})"),
            None => "has not answered".into(),
        })
    }
}

/// The first id of `ordinal` that is not `used` by a present or former member.
#[must_use]
pub fn unused_id(ordinal: ReplicaId, used: impl Fn(ReplicaId) -> bool) -> Option<ReplicaId> {
    std::iter::successors(Some(ordinal), |id| id.0.checked_add(ReplicaId::STRIDE).map(ReplicaId)).find(|id| !used(*id))
}

/// A replica that asks to become a voter.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Applicant {
    /// The Raft id of its log.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its `HOST:PORT`.
    pub address: String,
}

/// The leader's view of the member that has an applicant's name.
#[derive(Clone, Copy, Debug)]
pub struct Incumbent {
    /// Its Raft id.
    pub id: ReplicaId,
    /// Whether the leader heard from it within the election timeout.
    pub alive: bool,
    /// Whether the identity of its log is committed.
    pub enrolled: bool,
}

impl Applicant {
    /// The next membership change: remove the lost member, add a learner, promote it.
    ///
    /// # Errors
    /// Why there is none now.
    pub fn next_change(&self, incumbent: Option<Incumbent>) -> Result<MemberChange, String> {
        let (replica, name) = (ReplicaId(self.id), self.name.clone());
        match incumbent {
            None => Ok(MemberChange::Add { replica, name, address: self.address.clone() }),
            Some(Incumbent { id, enrolled: true, .. }) if id == replica => Ok(MemberChange::Promote { replica }),
            Some(Incumbent { id, .. }) if id == replica => Err(format!("{name} is still catching up")),
            Some(Incumbent { id, .. }) if id > replica => Err(format!("{name} was replaced by member {id}; this log is outdated")),
            Some(Incumbent { id, alive: true, .. }) => {
                Err(format!("member {id} still looks alive; is another process running as {name}?"))
            }
            Some(Incumbent { id, .. }) => Ok(MemberChange::Remove { replica: id }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty(instance: u64) -> PeerState {
        PeerState::Empty { instance, ordinals: vec![1, 2, 3] }
    }

    #[test]
    fn only_the_first_ordinal_bootstraps_and_only_after_two_equal_empty_rounds() {
        let scaled = PeerState::Empty { instance: 1, ordinals: vec![1, 2, 3, 4, 5] };
        let states = [Ok(empty(1)), Ok(empty(2)), Ok(scaled), Ok(PeerState::NoQuorum), Err("timeout".to_owned())];
        for (ordinal, [a, b]) in [(1, [2, 3]), (2, [1, 3]), (3, [1, 2])] {
            let mut bootstraps = Vec::new();
            for case in 0..625 {
                let picks = [125, 25, 5, 1].map(|place| case / place % 5);
                let [a1, b1, a2, b2] = picks.map(|pick: usize| states[pick].clone());
                let mut discovery = Discovery::new(ordinal, vec![1, 2, 3]);
                assert!(matches!(discovery.handle(&[(a, a1), (b, b1)].into()), Decision::Wait(_)));
                match discovery.handle(&[(a, a2), (b, b2)].into()) {
                    Decision::Bootstrap => bootstraps.push(picks),
                    other => assert!(matches!(other, Decision::Wait(_))),
                }
            }
            let expected = if ordinal == 1 { vec![[0, 0, 0, 0], [0, 1, 0, 1], [1, 0, 1, 0], [1, 1, 1, 1]] } else { vec![] };
            assert_eq!(bootstraps, expected);
        }
    }

    #[test]
    fn a_sole_replica_bootstraps_but_a_missing_answer_blocks() {
        assert_eq!(Discovery::new(1, vec![1]).handle(&Round::new()), Decision::Bootstrap);
        assert_eq!(Discovery::new(1, vec![1, 2]).handle(&Round::new()), Decision::Wait("peer 2 has not answered".into()));
    }

    #[test]
    fn one_offer_is_enough_to_join() {
        let round = [(2, Err("timeout".into())), (3, Ok(PeerState::Offer(1001)))].into();
        assert_eq!(Discovery::new(1, vec![1, 2, 3]).handle(&round), Decision::Join(ReplicaId(1001)));
    }

    #[test]
    fn ids_are_never_reused() {
        let used = |id: ReplicaId| [1, 2, 3, 1002].contains(&id.0);
        assert_eq!([1, 2, 4].map(|ordinal| unused_id(ReplicaId(ordinal), used)), [1001, 2002, 4].map(|id| Some(ReplicaId(id))));
    }

    #[test]
    fn the_leader_removes_adds_and_promotes_but_keeps_live_and_newer_members() {
        let applicant = Applicant { id: 1002, name: "c-2".into(), address: "c-2:7000".into() };
        let next = |id, alive, enrolled| applicant.next_change(Some(Incumbent { id: ReplicaId(id), alive, enrolled }));
        assert_eq!(next(2, false, true), Ok(MemberChange::Remove { replica: ReplicaId(2) }));
        assert!(matches!(applicant.next_change(None), Ok(MemberChange::Add { replica: ReplicaId(1002), .. })));
        assert!(next(1002, true, false).is_err_and(|why| why.contains("catching up")));
        assert_eq!(next(1002, true, true), Ok(MemberChange::Promote { replica: ReplicaId(1002) }));
        assert!(next(2, true, true).is_err_and(|why| why.contains("another process")));
        assert!(next(2002, false, true).is_err_and(|why| why.contains("outdated")));
    }
}
