//! Data-parallel groups: the ranks' steps wait for a round, which lasts as long as the slowest of them. Idle ranks join it at once.

use std::ops::Range;

use millrace_scheduler::node::NodeInput;
use millrace_timing::Work;
use millrace_types::engine::{GroupState, RoundLoad, StepInput};
use millrace_types::ids::Time;
use millrace_types::message::DataParallel;

use crate::Simulator;
use crate::events::NodeEvent;
use crate::node::Host;

/// What a rank's process keeps for its group.
#[derive(Default)]
pub(crate) struct Member {
    /// For the next round.
    step: Option<(StepInput, Work)>,
    /// When the last round ends.
    free: Time,
    has_drained: bool,
}

impl Simulator {
    /// The hosts of the group that `host` is in. Without data parallelism that is itself.
    pub(crate) fn group(&self, host: usize) -> Range<usize> {
        let Host { rank, pool, .. } = &self.hosts[host];
        host - rank..host - rank + pool.parallel.data
    }

    pub(crate) fn group_details(&self, host: usize) -> Option<DataParallel> {
        let (group, mut own) = (self.group(host), DataParallel::default());
        own.group = (group.start as u64) << 32 | u64::from(self.hosts[host].life);
        (own.rank, own.size) = ((host - group.start) as u16, group.len() as u16);
        (group.len() > 1).then_some(own)
    }

    pub(crate) fn tell_group(&mut self, host: usize) {
        let (group, mut state) = (self.group(host), GroupState::default());
        if group.len() > 1 {
            let has_drained = |host: &Host| host.process.as_ref().is_none_or(|process| process.member.has_drained);
            state.has_ended = self.hosts[group].iter().all(has_drained);
            self.feed(host, NodeInput::Group(state));
        }
    }

    pub(crate) fn on_drained(&mut self, host: usize) {
        self.member(host).into_iter().for_each(|member| member.has_drained = true);
        self.group(host).for_each(|rank| self.tell_group(rank));
    }

    /// The round begins a moment later, when all ranks have had their turn.
    pub(crate) fn await_round(&mut self, host: usize, step: StepInput, work: Work) {
        let is_first = self.group(host).all(|rank| self.member(rank).is_none_or(|member| member.step.is_none()));
        let Some(member) = self.member(host) else { return };
        member.step = Some((step, work));
        let begins = member.free.max(self.now).after(1);
        if is_first {
            self.schedule(begins, host, NodeEvent::Round);
        }
    }

    pub(crate) fn begin_round(&mut self, host: usize) {
        let group = self.group(host);
        let (steps, mut works): (Vec<_>, Vec<_>) =
            group.clone().map(|rank| self.member(rank).and_then(|member| member.step.take()).unwrap_or_default()).unzip();
        Work::join(&mut works);
        let mut ends = self.now;
        for ((rank, step), work) in group.clone().zip(&steps).zip(works).filter(|((_, step), _)| !step.rows.is_empty()) {
            let Host { process: Some(process), stats, .. } = &mut self.hosts[rank] else { continue };
            ends = ends.max(process.engine.submit(self.now, (step, work), &self.setup, stats).1);
        }
        let load = |step: &StepInput| {
            step.rows.iter().fold(RoundLoad::default(), |all, row| all.with_row(row.start.into(), row.end().into()))
        };
        let loads: Vec<_> = steps.iter().map(load).collect();
        let others = loads_of_others(&loads);
        for ((rank, step), others) in group.zip(&steps).zip(others) {
            if let Some(process) = &mut self.hosts[rank].process {
                process.member.free = ends;
                // The others' load only shapes the rank's next step, so the rank needs no turn for it.
                let state = GroupState { others, ..Default::default() };
                process.machine.feed(self.now, NodeInput::Group(state));
            }
            if !step.rows.is_empty() {
                self.schedule_step(rank, step, (self.now, ends));
            }
        }
    }

    fn member(&mut self, host: usize) -> Option<&mut Member> {
        self.hosts[host].process.as_mut().map(|process| &mut process.member)
    }
}

/// For each rank, the most that any other has. O(ranks).
fn loads_of_others(loads: &[RoundLoad]) -> Vec<RoundLoad> {
    let mut others = Vec::with_capacity(loads.len());
    let mut before = RoundLoad::default();
    for load in loads {
        others.push(before);
        before = before.max(*load);
    }
    let mut after = RoundLoad::default();
    for (other, load) in others.iter_mut().zip(loads).rev() {
        *other = RoundLoad::max(*other, after);
        after = after.max(*load);
    }
    others
}
