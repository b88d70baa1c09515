//! Which layouts `size` has to simulate. It reports the best of each mode and the best of each kind of GPU, so a family is searched
//! only for layouts that could become one of those.
//!
//! A layout's merit is its load for each unit of cost, or without prices for each GPU.

use anyhow::Result;

use super::layouts::Family;
use super::map_parallel;

/// Why a family has no layout in the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absent {
    /// Its steps miss the SLO on an idle node, as this sentence says.
    TooSlow(String),
    /// No layout within the limit of GPUs meets the SLO.
    Fails,
    /// No layout that could match a better one meets the SLO.
    Beaten,
}

/// A tie counts as a match, whatever the rounding.
const TIE: f64 = 1.0 - 1e-9;

#[derive(Clone, Copy)]
pub struct Pruning {
    /// False if the user has listed the parallel sizes, and so wants to compare them all.
    pub is_on: bool,
}

/// The search of all families, round by round. It can be run again after its results have changed.
pub struct Rounds {
    pruning: Pruning,
    families: Vec<Family>,
    /// Indices into `families`.
    pub rounds: Vec<Vec<usize>>,
    /// Why a family's steps miss the SLO on an idle node, if they do.
    too_slow: Vec<Option<String>>,
    /// The least merit that each family was searched for, and 0 once it has had a result.
    merits_tried: Vec<f64>,
}

impl Rounds {
    pub fn new(pruning: Pruning, families: Vec<Family>, is_tight: impl Fn(usize) -> bool, too_slow: Vec<Option<String>>) -> Self {
        let (rounds, merits_tried) = (pruning.rounds(&families, is_tight), vec![f64::INFINITY; families.len()]);
        Self { pruning, families, rounds, too_slow, merits_tried }
    }

    /// About so many families are searched in full. The later rounds together take about as long as the first.
    pub fn expected(&self) -> usize {
        self.families.len().min(2 * self.rounds[0].len())
    }

    /// Adds to `found` the best layout of each family that could match those in it. `search` gets a family's index, the merit
    /// that it needs, and the results of earlier rounds. `merit` gives a result's layout and merit.
    pub fn search<T: Send + Sync>(
        &mut self,
        found: &mut Vec<T>,
        jobs: Option<u16>,
        merit: impl Fn(&T) -> (Family, f64),
        search: impl Fn(usize, f64, &[T]) -> Result<Option<T>> + Sync,
    ) -> Result<()> {
        for round in &self.rounds {
            let merits = Vec::from_iter(found.iter().map(&merit));
            let mut round = Vec::from_iter(round.iter().map(|at| (*at, self.pruning.merit_needed(&self.families[*at], &merits))));
            round.retain(|(at, needed)| *needed < self.merits_tried[*at] && self.too_slow[*at].is_none());

            let results = map_parallel(&round, jobs, |(at, needed)| search(*at, *needed, found))?;
            for ((at, needed), result) in round.into_iter().zip(results) {
                self.merits_tried[at] = if result.is_some() { 0.0 } else { needed };
                found.extend(result);
            }
        }
        Ok(())
    }

    /// Why the search has found nothing for a family.
    pub fn absent(&self, at: usize) -> Absent {
        match &self.too_slow[at] {
            Some(cause) => Absent::TooSlow(cause.clone()),
            None if self.merits_tried[at] > 0.0 => Absent::Beaten,
            None => Absent::Fails,
        }
    }
}

impl Pruning {
    /// The indices of `families` in rounds. A round runs in parallel and sees only earlier rounds' results, so the answer does not
    /// depend on the number of threads. The likely winners come first: single kinds of GPU, and the smallest sizes that are not
    /// `is_tight`.
    fn rounds(self, families: &[Family], is_tight: impl Fn(usize) -> bool) -> Vec<Vec<usize>> {
        let mut order = Vec::from_iter(0..families.len());
        if !self.is_on {
            return vec![order];
        }

        order.sort_by_cached_key(|at| (families[*at].is_mixed(), is_tight(*at), families[*at].with(1, 1).devices()));
        let mut rounds: Vec<Vec<usize>> = Vec::new();
        for at in order {
            let family = &families[at];
            let must_follow = |earlier: &usize| {
                let earlier = &families[*earlier];
                is_same_mode(earlier, family) && kinds(earlier) == kinds(family) || family.is_mixed() && !earlier.is_mixed()
            };
            let first_free = rounds.iter().rposition(|round| round.iter().any(must_follow)).map_or(0, |round| round + 1);
            match rounds.get_mut(first_free) {
                Some(round) => round.push(at),
                None => rounds.push(vec![at]),
            }
        }
        rounds
    }

    /// The merit that a layout of `family` needs beside the layouts `found`. It is 0 if any layout will do.
    fn merit_needed(self, family: &Family, found: &[(Family, f64)]) -> f64 {
        let best = |is_rival: &dyn Fn(&Family) -> bool| {
            found.iter().filter(|(other, _)| self.is_on && is_rival(other)).map(|(_, merit)| *merit).fold(0.0, f64::max)
        };
        let of_mode = best(&|other| is_same_mode(other, family));
        let of_kind = if family.is_mixed() { of_mode } else { best(&|other| kinds(other) == kinds(family)) };
        TIE * of_mode.min(of_kind)
    }
}

/// Each token budget that the user lists counts as a mode of its own.
fn is_same_mode(a: &Family, b: &Family) -> bool {
    let key = |family: &Family| (family.mode, family.step.step_tokens, family.step.max_num_batched_tokens);
    key(a) == key(b)
}

const fn kinds(family: &Family) -> (usize, usize) {
    (family.prefill.device, family.decode.device)
}
