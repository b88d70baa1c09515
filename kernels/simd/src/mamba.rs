//! Mamba-2's recurrence (Dao, Gu 2024, arXiv 2405.21060) for one head and one token, in f32.
//!
//! It is [`delta`](crate::delta) without the correction by what the state recalls, and so takes one pass over the state.

use crate::isa::Isa;
use crate::lanes::{Kernel, Simd, run};

/// Advances `state`, `[key_dim, value_dim]`, by one token: `S = decay S + step k v^T`, then `out = q S`. The paper calls
/// `q`, `k` and `v` C, B and x.
///
/// `query`, `key`: `[key_dim]`; `value`, `out`: `[value_dim]`.
///
/// # Panics
/// When the lengths do not fit.
#[inline]
pub fn advance(isa: Isa, state: &mut [f32], [query, key, value]: [&[f32]; 3], [decay, step]: [f32; 2], out: &mut [f32]) {
    assert!(query.len() == key.len() && value.len() == out.len() && !out.is_empty() && state.len() == key.len() * out.len());
    run(isa, Advance { state, query, key, value, decay, step, out });
}

struct Advance<'a> {
    state: &'a mut [f32],
    query: &'a [f32],
    key: &'a [f32],
    value: &'a [f32],
    decay: f32,
    step: f32,
    out: &'a mut [f32],
}

/// Columns whose values and sums stay in registers while the rows pass.
const STRIP: usize = 16;

impl Kernel for Advance<'_> {
    /// Plain code: all that is wanted of the instruction set is the width of its vectors.
    #[inline(always)]
    fn run<S: Simd>(mut self, _: S) {
        let first = self.strips::<{ 4 * STRIP }>(0);
        let first = self.strips::<STRIP>(first);
        self.strips::<1>(first);
    }
}

impl Advance<'_> {
    /// Takes as many strips of `N` columns as there are from `first` on. Returns the column after them.
    #[inline(always)]
    fn strips<const N: usize>(&mut self, mut first: usize) -> usize {
        while let Some(&value) = self.value[first..].first_chunk::<N>() {
            let mut sums = [0.0; N];
            for ((row, key), query) in self.state.chunks_exact_mut(self.value.len()).zip(self.key).zip(self.query) {
                let weight = key * self.step;
                for ((s, value), sum) in row[first..][..N].iter_mut().zip(&value).zip(&mut sums) {
                    *s = self.decay * *s + weight * value;
                    *sum += query * *s;
                }
            }
            self.out[first..][..N].copy_from_slice(&sums);
            first += N;
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_state_decays_and_gains_an_outer_product_in_every_strip() {
        let value: Vec<f32> = (0..5 * STRIP + 3).map(|column| column as f32).collect();
        let times = |factor: f32, plus: f32| value.iter().map(|x| factor * x + plus).collect::<Vec<_>>();
        for isa in Isa::available() {
            let (mut state, mut out) = ([times(0.0, 2.0), times(0.0, 4.0)].concat(), times(0.0, f32::NAN));
            advance(isa, &mut state, [&[1.0, 2.0], &[1.0, 3.0], &value], [0.5, 2.0], &mut out);
            assert_eq!((state, out), ([times(2.0, 1.0), times(6.0, 2.0)].concat(), times(14.0, 5.0)), "{isa:?}");
        }
    }
}
