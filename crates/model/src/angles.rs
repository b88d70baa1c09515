//! The turning of queries and keys by their positions: angles of a step, computed once and used in each layer.

use millrace_checkpoint::{Extras, ModelConfig, Positions};
use millrace_core::engine::Step;
use millrace_kernels::{Isa, rope};

use crate::forward::long_rope::is_long;

/// How much a position turns.
pub(crate) struct Turn {
    pub(crate) inverse_frequencies: Vec<f32>,
    /// Those of rows in their long version (`long_rope`).
    pub(crate) long: Option<Vec<f32>>,
    /// Cosines and sines are multiplied by this.
    pub(crate) scale: f32,
}

/// Cosines and sines of every token of a step, `[tokens, turned / 2]` each.
pub(crate) struct Angles {
    cos: Vec<f32>,
    sin: Vec<f32>,
    half: usize,
}

impl Turn {
    /// The model's RoPE, then that of its sliding-window layers if they have their own. None where positions are learned.
    pub(crate) fn all(config: &ModelConfig, extras: &Extras) -> Vec<Self> {
        let Positions::Rotary(rope) = &config.positions else { return Vec::new() };
        let dim = extras.rotated(config);
        let own = Self {
            inverse_frequencies: rope.inverse_frequencies(dim),
            long: extras.long_rope.as_ref().map(|long| long.rope.inverse_frequencies(dim)),
            scale: extras.rope_scale.map_or(rope.turn_scale(), |scale| scale as f32),
        };
        let windowed = extras.window_rope.iter();
        let windowed =
            windowed.map(|rope| Self { inverse_frequencies: rope.inverse_frequencies(dim), long: None, scale: rope.turn_scale() });
        [own].into_iter().chain(windowed).collect()
    }

    /// Which of [`Self::all`] a layer uses.
    pub(crate) fn index(config: &ModelConfig, extras: &Extras, layer: usize) -> usize {
        usize::from(extras.window_rope.is_some() && config.attention.windows[layer].is_some())
    }

    /// The angles of a step's tokens.
    pub(crate) fn angles(&self, step: &Step) -> Angles {
        let angles = step.rows.iter().flat_map(|row| {
            let frequencies = self.long.as_ref().filter(|_| is_long(row)).unwrap_or(&self.inverse_frequencies);
            // The product is rounded to f32 before the cosine, as transformers does.
            (row.start..row.end()).flat_map(move |p| frequencies.iter().map(move |f| p as f32 * f))
        });
        let turned = |angle: f32| {
            let (sin, cos) = angle.sin_cos();
            (sin * self.scale, cos * self.scale)
        };
        let (sin, cos) = angles.map(turned).unzip();
        Angles { cos, sin, half: self.inverse_frequencies.len() }
    }
}

impl Angles {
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
