//! The gated delta rule (Yang, Kautz, Hatamizadeh 2024, arXiv 2412.06464) for one head and one token, in f32.
//!
//! Tokens go through it one by one, so a sequence's bits do not depend on how it is cut into chunks.

use crate::isa::Isa;
use crate::lanes::{Kernel, Simd, run};

/// Advances `state`, `[key_dim, value_dim]`, by one token: `S = decay S + k (beta (v - decay k S))^T`, then `out = q S`.
///
/// `query`, `key`: `[key_dim]`; `value`, `out`: `[value_dim]`. `value` is overwritten.
///
/// # Panics
/// When the lengths do not fit.
pub fn advance(isa: Isa, state: &mut [f32], [query, key]: [&[f32]; 2], [decay, beta]: [f32; 2], [value, out]: [&mut [f32]; 2]) {
    assert!(query.len() == key.len() && value.len() == out.len() && !out.is_empty() && state.len() == key.len() * out.len());
    run(isa, Advance { state, query, key, decay, beta, value, out });
}

struct Advance<'a> {
    state: &'a mut [f32],
    query: &'a [f32],
    key: &'a [f32],
    decay: f32,
    beta: f32,
    value: &'a mut [f32],
    out: &'a mut [f32],
}

impl Kernel for Advance<'_> {
    /// Plain code: all that is wanted of the instruction set is the width of its vectors.
    #[inline(always)]
    fn run<S: Simd>(self, _: S) {
        let Self { state, query, key, decay, beta, value: error, out } = self;
        for (row, key) in state.chunks_exact(out.len()).zip(key) {
            let weight = key * decay;
            for (error, s) in error.iter_mut().zip(row) {
                *error -= weight * s;
            }
        }
        out.fill(0.0);
        for ((row, key), query) in state.chunks_exact_mut(out.len()).zip(key).zip(query) {
            let weight = key * beta;
            for ((s, error), out) in row.iter_mut().zip(&*error).zip(&mut *out) {
                *s = decay * *s + weight * error;
                *out += query * *s;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_overwritten_and_the_others_decay() {
        for isa in Isa::available() {
            let (mut state, mut out) = ([2.0, 4.0, 6.0, 8.0, 10.0, 12.0], [0.0; 3]);
            advance(isa, &mut state, [&[1.0, 1.0], &[1.0, 0.0]], [0.5, 1.0], [&mut [7.0, 8.0, 9.0], &mut out]);
            assert_eq!((state, out), ([7.0, 8.0, 9.0, 4.0, 5.0, 6.0], [11.0, 13.0, 15.0]), "{isa:?}");
            advance(isa, &mut state, [&[0.0, 2.0], &[0.0, 1.0]], [1.0, 0.5], [&mut [0.0; 3], &mut out]);
            assert_eq!((state, out), ([7.0, 8.0, 9.0, 2.0, 2.5, 3.0], [4.0, 5.0, 6.0]), "{isa:?}");
        }
    }
}
