//! How a prompt's final hidden states become one embedding. The modes are those of sentence-transformers' `Pooling` module.

use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

/// A pooling mode.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pooling {
    /// The last token. Only this mode can use the prefix cache.
    Last,
    /// The first token.
    First,
    /// The mean of all tokens.
    Mean,
    /// Their sum over the root of their count.
    MeanSqrtLength,
    /// Their mean, weighted by position from 1 (SGPT, arXiv 2202.08904).
    WeightedMean,
    /// The largest value of each element.
    Max,
}

impl Pooling {
    /// The factor of the hidden state at `position` in a prompt of `tokens`; 0 if that state is not needed.
    #[must_use]
    pub fn weight(self, position: usize, tokens: usize) -> f32 {
        let count = tokens as f32;
        match self {
            Self::Last => f32::from(position + 1 == tokens),
            Self::First => f32::from(position == 0),
            Self::Mean => 1.0 / count,
            // `core` has no square root of floats.
            Self::MeanSqrtLength => (1u64 << 32) as f32 / ((tokens as u128) << 64).isqrt() as f32,
            Self::WeightedMean => (position + 1) as f32 / (count * (count + 1.0) / 2.0),
            Self::Max => 1.0,
        }
    }

    /// Adds weighted states of further tokens to `pooled`. Either is empty if it has no token yet.
    pub fn combine(self, pooled: &mut Vec<f32>, more: Vec<f32>) {
        if pooled.is_empty() {
            *pooled = more;
            return;
        }
        pooled.iter_mut().zip(more).for_each(|(all, more)| *all = if self == Self::Max { all.max(more) } else { *all + more });
    }
}
