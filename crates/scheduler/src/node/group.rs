//! A node that is a rank of a data-parallel group: when it joins a round without a step, and when it may leave.
//!
//! It joins only after its scheduler has had its turn. Otherwise two ranks with sequences would take turns, each idle in every other round.

use millrace_types::engine::GroupState;

use super::{Node, NodeOutput};

#[derive(Debug, Default)]
pub(super) struct Group {
    state: GroupState,
    /// A [`NodeOutput::JoinRound`] is unanswered.
    is_in_round: bool,
    has_drained: bool,
}

impl Node {
    pub(super) fn on_group(&mut self, state: GroupState) {
        self.group.get_or_insert_default().state = state;
        self.batch.set_other_ranks(state.others);
        self.rates.other_ranks = state.others;
    }

    pub(super) fn on_round_ended(&mut self) {
        self.group.iter_mut().for_each(|group| group.is_in_round = false);
    }

    /// Comes after the scheduler's turn.
    pub(super) fn join_round(&mut self) {
        let Some(group) = self.group.as_mut().filter(|group| group.state.is_awaited && !group.is_in_round) else { return };
        if !self.batch.has_a_step_soon(self.now) {
            group.is_in_round = true;
            self.effects.push_back(NodeOutput::JoinRound);
        }
    }

    /// Whether the process may end. The other ranks need its experts until they have drained too.
    pub(super) fn may_exit(&mut self, has_stopped: bool) -> bool {
        let Some(group) = &mut self.group else { return has_stopped };
        if has_stopped && !core::mem::replace(&mut group.has_drained, true) {
            self.effects.push_back(NodeOutput::Drained);
        }
        group.state.has_ended
    }

    /// Whether it only waits for the other ranks.
    pub(super) fn has_drained(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.has_drained)
    }
}
