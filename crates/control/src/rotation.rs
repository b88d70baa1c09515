//! The rotation by which the failover proxy and the simulator spread requests over gateways.
//!
//! Samples of one prompt that arrive together share a turn. Different gateways would place them before they hear of each other's choice.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// How long after a prompt's first sample further ones share its turn. By then its node has reported it to all gateways.
const TOGETHER: Duration = Duration::from_millis(500);
/// Samples that share a turn, so that a flood of one prompt still spreads.
const SAMPLES_MAX: usize = 64;
/// Prompts that are remembered. At more, the oldest is forgotten.
const PROMPTS_MAX: usize = 4096;

#[derive(Debug, Default)]
pub struct Rotation {
    turns: usize,
    groups: BTreeMap<u64, Group>,
    /// The keys of `groups` with their first arrival, oldest first.
    arrivals: VecDeque<(Instant, u64)>,
}

#[derive(Debug)]
struct Group {
    turn: usize,
    samples: usize,
}

impl Rotation {
    /// The turn of the next request. `prompt` is a hash of its prompt, if that is long enough to be worth sharing.
    pub fn next(&mut self, now: Instant, prompt: Option<u64>) -> usize {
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

        let turn = self.turns;
        self.turns += 1;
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
    fn samples_share_a_turn_while_they_are_few_and_arrive_together() {
        let mut rotation = Rotation::default();
        let now = Instant::now();
        assert_eq!([Some(7), None, Some(8), Some(7), None].map(|prompt| rotation.next(now, prompt)), [0, 1, 2, 0, 3]);

        let flood: Vec<usize> = (0..2 * SAMPLES_MAX).map(|_| rotation.next(now + TOGETHER, Some(7))).collect();
        assert_eq!(flood, [[4; SAMPLES_MAX], [5; SAMPLES_MAX]].concat());
        assert_eq!(rotation.groups.len(), 1);
    }
}
