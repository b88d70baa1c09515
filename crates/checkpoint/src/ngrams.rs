//! N-gram embeddings, which Qwen4 calls PLE: hashes of a token and those before it choose rows of a large table.
//!
//! Source: transformers' `modeling_qwen4_moe.py`.

use crate::spec::{NgramHash, NgramInput};
use crate::{Checkpoint, CheckpointError};

/// Most tokens of an n-gram (published models have 3).
pub(crate) const NGRAM_SIZE_MAX: usize = 16;
/// About the most rows of one head (published models have 20 million).
pub(crate) const HEAD_ROWS_MAX: usize = 1 << 30;
/// What SplitMix64 adds to its state for each number.
const SPLITMIX_GAMMA: u64 = 0x9E37_79B9_7F4A_7C15;
/// From the seed of one layer to that of the next.
const SEED_STEP: u64 = 10_007;

/// The n-gram embeddings of a model. Each layer that begins with them is recurrent, and has a table of its own.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NgramEmbeddings {
    /// Tokens of the longest n-gram. Each length from 2 on has the same number of heads.
    pub ngram_size: usize,
    /// For each table, the rows that each head has in it.
    pub head_rows: Vec<Vec<usize>>,
    /// A table is padded to a multiple of so many rows.
    pub rows_multiple: usize,
    /// Elements of a row.
    pub head_dim: usize,
    /// Taps of the convolution, which lie `ngram_size` tokens apart.
    pub conv_taps: usize,
    /// Of the hashes' multipliers.
    pub seed: u64,
    /// An n-gram reaches back no further than this token, which also stands in for all before it.
    pub eos: u32,
}

impl NgramEmbeddings {
    /// The hash of the table at `index` of [`Self::head_rows`].
    pub(crate) fn hash(&self, index: usize, vocab_size: usize) -> NgramHash {
        let half_bound = (i64::MAX as u64 / vocab_size as u64 / 2).max(1);
        let seed = self.seed.wrapping_add(SEED_STEP * index as u64);
        let multiplier = |place: u64| {
            let random = splitmix(seed.wrapping_add(SPLITMIX_GAMMA.wrapping_mul(place)));
            (2 * (random % half_bound) + 1) as i64
        };
        let sizes: Vec<i64> = self.head_rows[index].iter().map(|rows| *rows as i64).collect();
        NgramHash {
            multipliers: (1..=self.ngram_size as u64).map(multiplier).collect(),
            offsets: (0..sizes.len()).map(|head| sizes[..head].iter().sum()).collect(),
            sizes,
        }
    }
}

impl Checkpoint {
    /// [`NgramInput::hash`], with the numbers that the files have in place of those that follow from the configuration.
    pub fn ngram_hash(&self, input: &NgramInput) -> Result<NgramHash, CheckpointError> {
        let module = input.table.name.trim_end_matches("ngram_embedding.weight");
        let wrong = |name: &str, reason: &str| CheckpointError::malformed(self.path(), format!("tensor {module}{name}"), reason);
        let stored = |name: &str, computed: &[i64]| match self.weights.longs(&format!("{module}{name}")) {
            Some(numbers) if numbers.len() != computed.len() => Err(wrong(name, "has another length than config.json gives it")),
            Some(numbers) => Ok(numbers),
            None => Ok(computed.to_vec()),
        };
        let hash = NgramHash {
            multipliers: stored("layer_multipliers", &input.hash.multipliers)?,
            sizes: stored("ngram_heads_vocab_sizes", &input.hash.sizes)?,
            offsets: stored("ngram_heads_offsets", &input.hash.offsets)?,
        };
        let rows = input.table.shape[0] as i64;
        let fits = |(offset, size): (&i64, &i64)| (0..rows).contains(offset) && (1..=rows - offset).contains(size);
        match hash.offsets.iter().zip(&hash.sizes).all(fits) {
            true => Ok(hash),
            false => Err(wrong("ngram_heads_vocab_sizes", "names rows that the table does not have")),
        }
    }
}

/// The primes from `first` on.
pub(crate) fn primes_from(first: usize) -> impl Iterator<Item = usize> {
    (first.max(2)..usize::MAX).filter(|number| (2..=number.isqrt()).all(|divisor| !number.is_multiple_of(divisor)))
}

/// The number that SplitMix64 gives in this state.
fn splitmix(state: u64) -> u64 {
    let mut bits = state.wrapping_add(SPLITMIX_GAMMA);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    bits ^ (bits >> 31)
}
