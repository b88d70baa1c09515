//! Which prompts yield so that the most are on time. Gateways and nodes use the same rule (Moore and Hodgson, 1968).

use alloc::collections::BinaryHeap;
use alloc::vec::Vec;

use crate::planted::{Bug, planted};

/// A prompt that waits.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    work_us: u64,
    left_us: Option<u64>,
    may_yield: bool,
}

impl Job {
    /// A prompt that takes `work_us` at full speed, and whose first token is due in `left_us`, if at all.
    #[must_use]
    pub const fn new(work_us: u64, left_us: Option<u64>, may_yield: bool) -> Self {
        Self { work_us, left_us, may_yield }
    }
}

/// The nodes that compute the prompts. A speed of 1 is a node that does nothing else.
#[derive(Clone, Copy, Debug, Default)]
pub struct Servers {
    ahead_us: u64,
    total_speed: f64,
    top_speed: f64,
}

impl Servers {
    /// Nodes that have `ahead_us` of work to do first, with the sum of their speeds and that of the fastest.
    #[must_use]
    pub const fn new(ahead_us: u64, total_speed: f64, top_speed: f64) -> Self {
        Self { ahead_us, total_speed, top_speed }
    }

    /// The part that one of so many gateways has.
    #[must_use]
    pub fn share(self, gateways: usize) -> Self {
        let gateways = gateways.max(1);
        Self { ahead_us: self.ahead_us / gateways as u64, total_speed: self.total_speed / gateways as f64, ..self }
    }
}

/// Earlier turns go first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Turn {
    /// It keeps its place.
    Kept,
    /// It would have made another late.
    Yielded,
    /// Even an idle node would be too late.
    Late,
}

/// The turn of each job, given by deadline: whenever one would be late, the largest up to it yields. O(jobs log jobs).
#[must_use]
pub fn yielding(jobs: &[Job], servers: Servers) -> Vec<Turn> {
    let (mut turns, mut kept, mut ahead_us) = (alloc::vec![Turn::Kept; jobs.len()], BinaryHeap::new(), servers.ahead_us as f64);
    for (at, job) in jobs.iter().enumerate() {
        if job.may_yield && job.left_us.is_some_and(|left_us| job.work_us > left_us) {
            turns[at] = Turn::Late;
            continue;
        }
        kept.extend(job.may_yield.then_some((job.work_us, at)));
        let ends_us = ahead_us / servers.total_speed + job.work_us as f64 / servers.top_speed;
        ahead_us += job.work_us as f64;
        if job.left_us.is_some_and(|left_us| ends_us > left_us as f64 && job.work_us <= left_us)
            && !planted(Bug::NobodyYields)
            && let Some((work_us, largest)) = kept.pop()
        {
            (turns[largest], ahead_us) = (Turn::Yielded, ahead_us - work_us as f64);
        }
    }
    turns
}

#[cfg(test)]
mod tests {
    use super::Turn::*;
    use super::*;

    fn turns(jobs: &[(u64, u64, bool)]) -> Vec<Turn> {
        let jobs: Vec<_> = jobs.iter().map(|&(work, left, may_yield)| Job::new(work, Some(left), may_yield)).collect();
        yielding(&jobs, Servers::new(0, 1.0, 1.0))
    }

    #[test]
    fn the_largest_yields_only_when_another_would_be_late() {
        assert_eq!(turns(&[(80, 100, true), (10, 100, true), (10, 100, true)]), [Kept; 3]);
        assert_eq!(turns(&[(80, 100, true), (20, 100, true), (20, 100, true)]), [Yielded, Kept, Kept]);
        assert_eq!(turns(&[(200, 100, true), (60, 100, true), (30, 100, true)]), [Late, Kept, Kept]);
    }

    #[test]
    fn a_prompt_that_may_not_yield_keeps_its_place() {
        assert_eq!(turns(&[(80, 100, false), (15, 100, true), (20, 100, true)]), [Kept, Kept, Yielded]);
        assert_eq!(turns(&[(200, 100, false)]), [Kept]);
    }
}
