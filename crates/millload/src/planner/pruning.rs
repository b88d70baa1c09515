//! Which layouts `size` has to simulate. It reports the best of each mode and the best of each kind of GPU, so a family is searched
//! only for layouts that could become one of those.
//!
//! A layout's merit is its load for each unit of cost, or without prices for each GPU.

use super::layouts::Family;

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

impl Pruning {
    /// The indices of `families` in rounds. A round runs in parallel and sees only earlier rounds' results, so the answer does not
    /// depend on the number of threads. The likely winners come first: single kinds of GPU, and the smallest sizes that are not
    /// `is_tight`.
    pub fn rounds(self, families: &[Family], is_tight: impl Fn(usize) -> bool) -> Vec<Vec<usize>> {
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
    pub fn merit_needed(self, family: &Family, found: &[(Family, f64)]) -> f64 {
        let best = |is_rival: &dyn Fn(&Family) -> bool| {
            found.iter().filter(|(other, _)| self.is_on && is_rival(other)).map(|(_, merit)| *merit).fold(0.0, f64::max)
        };
        let of_mode = best(&|other| is_same_mode(other, family));
        let of_kind = if family.is_mixed() { of_mode } else { best(&|other| kinds(other) == kinds(family)) };
        TIE * of_mode.min(of_kind)
    }
}

impl Absent {
    /// For a family whose search for `merit_needed` found nothing.
    pub fn after(merit_needed: f64) -> Self {
        if merit_needed > 0.0 { Self::Beaten } else { Self::Fails }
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
