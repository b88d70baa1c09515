//! The turning of queries and keys by their positions: angles of a step, computed once and used in each layer.

use millrace_checkpoint::spec::Rotary;
use millrace_simd::isa::Isa;
use millrace_simd::rope;

use crate::backend::Row;

/// Cosines and sines of every token of a step, `[tokens, turned / 2]` each.
pub(crate) struct Angles {
    cos: Vec<f32>,
    sin: Vec<f32>,
    half: usize,
}

impl Angles {
    pub(crate) fn new(rope: &Rotary, rows: &[Row]) -> Self {
        let angles = rows.iter().flat_map(|row| {
            let long = rope.long.as_ref().filter(|_| row.long_rope);
            let frequencies = long.map_or(&rope.inverse_frequencies, |long| &long.inverse_frequencies);
            // The product is rounded to f32 before the cosine, as transformers does.
            (row.start..row.end())
                .flat_map(move |p| frequencies.iter().enumerate().map(move |(pair, f)| row.rope_position(p, pair) as f32 * f))
        });
        let turned = |angle: f32| {
            let (sin, cos) = angle.sin_cos();
            (sin * rope.scale, cos * rope.scale)
        };
        let (sin, cos) = angles.map(turned).unzip();
        Self { cos, sin, half: rope.inverse_frequencies.len() }
    }

    /// Elements of a head that are rotated.
    pub(crate) fn dim(&self) -> usize {
        2 * self.half
    }

    /// Turns whole heads of token `token` in place.
    pub(crate) fn turn(&self, token: usize, heads: &mut [f32]) {
        let at = token * self.half..(token + 1) * self.half;
        rope::rotate(Isa::best(), heads, &self.cos[at.clone()], &self.sin[at]);
    }
}
