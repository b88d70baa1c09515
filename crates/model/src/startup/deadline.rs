//! Decides when a start has hung. Time is counted in ticks, so a pause of the whole machine adds only one.

use std::time::Duration;

pub(super) const TICK: Duration = Duration::from_millis(250);
/// A thread that only runs may compile or may spin. That counts as progress for so many timeouts in a row: an hour by default.
const BUSY_TIMEOUTS: u32 = 12;

/// How long a phase may go without progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Limit {
    Timeout,
    /// For a wait for other ranks. The rank that hangs then reports first, with its own phase.
    Double,
    /// None, because rank 0 ends this rank.
    OfLeader,
    /// The phase has timeouts of its own, so other ranks wait for as long as it lasts.
    Own,
}

/// What has happened during a tick.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Signs {
    pub(super) has_advanced: bool,
    /// Another rank has made progress.
    pub(super) has_heard: bool,
    /// A thread runs, in a phase whose calls can be long.
    pub(super) may_be_working: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// This process makes progress, which other ranks must hear of.
    Moving,
    Waiting,
    /// After so long without progress.
    Expired(Duration),
}

pub(super) struct Deadline {
    /// Zero for none.
    timeout: Duration,
    /// Since any rank made progress.
    silence: Duration,
    /// For which a running thread has been this process's only progress. Other ranks do not reset it, or two that spin would never end.
    busy: Duration,
}

impl Deadline {
    pub(super) const fn new(timeout: Duration) -> Self {
        Self { timeout, silence: Duration::ZERO, busy: Duration::ZERO }
    }

    pub(super) fn tick(&mut self, limit: Limit, signs: Signs) -> Verdict {
        if signs.has_advanced || limit == Limit::Own || self.timeout.is_zero() {
            *self = Self::new(self.timeout);
            return Verdict::Moving;
        }
        if signs.may_be_working && self.busy < self.timeout * BUSY_TIMEOUTS {
            self.busy += TICK;
            self.silence = Duration::ZERO;
            return Verdict::Moving;
        }
        if signs.has_heard || limit == Limit::OfLeader {
            self.silence = Duration::ZERO;
            return Verdict::Waiting;
        }
        self.silence += TICK;
        let silence_max = if limit == Limit::Double { 2 * self.timeout } else { self.timeout };
        if self.silence < silence_max { Verdict::Waiting } else { Verdict::Expired(self.silence + self.busy) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Signs = Signs { has_advanced: false, has_heard: false, may_be_working: false };
    const BUSY: Signs = Signs { may_be_working: true, ..NONE };
    const TICKS_OF_A_DAY: usize = 4 * 86_400;

    /// After how many seconds a start with a timeout of 10 s ends, if it does within a day.
    fn end_s(limit: Limit, signs: impl Fn(usize) -> Signs) -> Option<usize> {
        let mut deadline = Deadline::new(Duration::from_secs(10));
        (1..=TICKS_OF_A_DAY).find(|tick| matches!(deadline.tick(limit, signs(*tick)), Verdict::Expired(_))).map(|tick| tick / 4)
    }

    #[test]
    fn silence_ends_a_phase_at_its_limit() {
        let ends = [Limit::Timeout, Limit::Double, Limit::OfLeader, Limit::Own].map(|limit| end_s(limit, |_| NONE));
        assert_eq!(ends, [Some(10), Some(20), None, None]);
        assert_eq!(Deadline::new(Duration::ZERO).tick(Limit::Timeout, NONE), Verdict::Moving);
    }

    #[test]
    fn slow_progress_of_any_rank_is_never_ended() {
        assert_eq!(end_s(Limit::Timeout, |tick| Signs { has_advanced: tick % 40 == 0, ..NONE }), None);
        assert_eq!(end_s(Limit::Timeout, |tick| Signs { has_heard: tick % 40 == 0, ..NONE }), None);
        // Compiles of 100 s each.
        assert_eq!(end_s(Limit::Timeout, |tick| Signs { has_advanced: tick % 400 == 0, ..BUSY }), None);
    }

    #[test]
    fn ranks_that_spin_do_not_keep_each_other_alive() {
        let mut ranks = [(); 2].map(|()| Deadline::new(Duration::from_secs(10)));
        let mut verdicts = [Verdict::Waiting; 2];
        for _ in 0..4 * 131 {
            let heard = [verdicts[1], verdicts[0]].map(|verdict| verdict == Verdict::Moving);
            verdicts = [0, 1].map(|rank| ranks[rank].tick(Limit::Timeout, Signs { has_heard: heard[rank], ..BUSY }));
        }
        assert!(verdicts.iter().all(|verdict| matches!(verdict, Verdict::Expired(_))), "{verdicts:?}");
        assert_eq!(end_s(Limit::Timeout, |_| BUSY), Some(130));
    }
}
