//! Worlds whose two decode nodes are the ranks of a data-parallel group. They compute in rounds, and they start, drain and end together.
//!
//! A rank that does not join a round blocks the other, which I3 shows. One that leaves early is caught here.

use millrace_scheduler::node::NodeInput;
use millrace_types::engine::{GroupState, RoundLoad};
use millrace_types::message::DataParallel;

use crate::event::Host;
use crate::plan::REPLICAS;
use crate::world::World;

/// The hosts of the ranks.
pub const RANKS: [Host; 2] = [REPLICAS + 2, REPLICAS + 3];

/// Where a rank is in the group's rounds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// It has a step for the next round.
    Waiting,
    Computing,
    /// It takes part without a step.
    Joined,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rank {
    phase: Phase,
    /// Its step has come while it took part in a round without one.
    has_next_step: bool,
    /// Of the last round.
    load: RoundLoad,
    has_drained: bool,
}

/// What the ranks' processes share.
#[derive(Debug, Default)]
pub struct Group {
    /// Counts its starts.
    id: u64,
    ranks: [Rank; 2],
}

impl Group {
    fn any(&self, phase: Phase) -> bool {
        self.ranks.iter().any(|rank| rank.phase == phase)
    }

    fn has_ended(&self) -> bool {
        self.ranks.iter().all(|rank| rank.has_drained)
    }

    fn state(&self, rank: usize) -> GroupState {
        let (own, other) = (&self.ranks[rank], &self.ranks[1 - rank]);
        GroupState {
            is_awaited: own.phase == Phase::Idle && other.phase == Phase::Waiting,
            has_ended: self.has_ended(),
            others: other.load,
            ..Default::default()
        }
    }
}

impl World {
    /// The other rank's host, if this one is in a group.
    pub(crate) fn other_rank(&self, host: Host) -> Option<Host> {
        self.rank_of(host).map(|rank| RANKS[1 - rank])
    }

    fn rank_of(&self, host: Host) -> Option<usize> {
        self.group.as_ref().and(RANKS.iter().position(|own| *own == host))
    }

    fn group_mut(&mut self) -> &mut Group {
        self.group.as_mut().expect("only ranks have rounds")
    }

    fn rank_mut(&mut self, host: Host) -> &mut Rank {
        &mut self.group_mut().ranks[host - RANKS[0]]
    }

    /// For the details of the process on a host.
    pub(crate) fn group_details(&self, host: Host) -> Option<DataParallel> {
        let own = DataParallel {
            group: self.group.as_ref()?.id,
            rank: self.rank_of(host)? as u16,
            size: RANKS.len() as u16,
            ..Default::default()
        };
        Some(own)
    }

    /// Shows a rank its group, before its turn.
    pub(crate) fn show_group(&mut self, host: Host) {
        let (Some(group), Some(rank)) = (&self.group, self.rank_of(host)) else { return };
        let (state, other) = (group.state(rank), &self.hosts[RANKS[1 - rank]]);
        let is_held_up = self.now < other.paused || other.node().is_some_and(|node| node.is_blocked);
        if let Some(node) = self.hosts[host].node_mut() {
            node.group = Some(state);
            node.is_held_up |= is_held_up;
        }
    }

    /// A rank has a step.
    pub(crate) fn await_round(&mut self, host: Host) {
        match self.rank_mut(host) {
            rank if rank.phase == Phase::Joined => rank.has_next_step = true,
            rank => rank.phase = Phase::Waiting,
        }
        self.begin_round();
    }

    /// A rank without a step takes part.
    pub(crate) fn join_round(&mut self, host: Host) {
        let before = std::mem::replace(&mut self.rank_mut(host).phase, Phase::Joined);
        assert_eq!(before, Phase::Idle, "I3: {} joins a round beside its own step", self.hosts[host].name);
        self.gateway.placements.coverage.joined_rounds += 1;
        self.begin_round();
    }

    fn begin_round(&mut self) {
        let group = self.group_mut();
        if group.any(Phase::Computing) || !group.any(Phase::Waiting) {
            return;
        }
        if let Some(idle) = group.ranks.iter().position(|rank| rank.phase == Phase::Idle) {
            return self.wake(RANKS[idle], 0);
        }
        self.gateway.placements.coverage.rounds += 1;
        for host in RANKS {
            let rows = self.hosts[host].node().and_then(|node| node.current_step()).into_iter().flat_map(|step| &step.rows);
            let load = rows.fold(RoundLoad::default(), |load, row| load.with_row(row.start.into(), row.end().into()));
            let rank = self.rank_mut(host);
            rank.load = load;
            if rank.phase == Phase::Waiting {
                rank.phase = Phase::Computing;
                self.next_layer(host, self.hosts[host].life, 0);
            }
        }
    }

    /// A rank has computed its step. The round ends with the last.
    pub(crate) fn leave_round(&mut self, host: Host) {
        self.rank_mut(host).phase = Phase::Idle;
        for host in RANKS {
            let rank = self.rank_mut(host);
            if rank.phase == Phase::Joined {
                rank.phase = if std::mem::take(&mut rank.has_next_step) { Phase::Waiting } else { Phase::Idle };
                self.tell_node(host, self.hosts[host].life, NodeInput::RoundEnded);
            }
        }
        self.begin_round();
    }

    /// A rank has finished its work.
    pub(crate) fn rank_drained(&mut self, host: Host) {
        self.rank_mut(host).has_drained = true;
        RANKS.into_iter().for_each(|host| self.wake(host, 0));
    }

    /// The process on a host ends because it has nothing left to do.
    pub(crate) fn check_group_exit(&mut self, host: Host) {
        if self.rank_of(host).is_some() {
            assert!(self.group_mut().has_ended(), "I3: {} leaves before its group has drained", self.hosts[host].name);
            self.gateway.placements.coverage.drained_groups += 1;
        }
    }

    /// The process on a host is gone, and the other rank ends with it.
    pub(crate) fn end_group(&mut self, host: Host) {
        let Some(other) = self.other_rank(host).filter(|other| self.hosts[*other].process.is_some()) else { return };
        let group = self.group_mut();
        *group = Group { id: group.id + 1, ..Group::default() };
        self.gateway.placements.coverage.ended_groups += 1;
        self.crash(other);
    }
}
