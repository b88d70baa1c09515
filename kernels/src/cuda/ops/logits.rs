//! Launches the kernels of `cuda/logits.cu`: logits processors before the sampler, and log probabilities after it.

use cudarc::driver::{CudaFunction, PushKernelArg};

use super::{Ops, config};
use crate::cuda::gpu::{GpuError, OnDevice, doing};
use crate::cuda::text::SAMPLE_THREADS;

/// `NO_TOKEN` of `sample.cu`.
const NONE: u32 = u32::MAX;

pub(super) struct Functions {
    pub(super) edit_logits: CudaFunction,
    pub(super) top_logprobs: CudaFunction,
}

/// What is done to one row of logits, in the order of the fields. A mask has a bit for each token, and may end early.
#[derive(Clone, Copy, Debug, Default)]
pub struct EditRow<'a> {
    /// Its index in the logits.
    pub row: u32,
    /// Its index among the rows that are sampled.
    pub sampled: u32,
    /// The index of an input token of the step that the penalties count beside their lists.
    pub pending: Option<u32>,
    /// The mask of the only tokens that stay.
    pub allowed: Option<&'a [u32]>,
    /// Tokens that do not.
    pub banned: &'a [u32],
    /// Each token once, with the bits of what is added to it.
    pub biases: &'a [[u32; 2]],
    /// The repetition penalty, and the mask of its tokens.
    pub repetition: Option<(f32, &'a [u32])>,
    /// Each token once, with its count for the next two penalties.
    pub counts: &'a [[u32; 2]],
    /// Subtracted for each count.
    pub frequency: f32,
    /// Subtracted once.
    pub presence: f32,
    /// Tokens that stay only if no other does.
    pub ends: &'a [u32],
    /// Logits that are further below the largest than this negative number do not stay.
    pub min_p_offset: Option<f32>,
    /// Asks for log probabilities, with so many alternatives.
    pub top: Option<u8>,
}

impl EditRow<'_> {
    /// Words of each row at the start of [`Self::pack`]'s result.
    const WORDS: usize = 20;
    /// Words of a row's result: 1 if no token stays, the bits of the sampled token's log probability, and its rank. Each alternative
    /// adds its token, or `u32::MAX`, and the bits of its log probability.
    pub const RESULT_WORDS: usize = 3;

    /// The rows as the kernels read them.
    #[must_use]
    pub fn pack(rows: &[Self]) -> Vec<u32> {
        let mut words = vec![0; rows.len() * Self::WORDS];
        for (index, row) in rows.iter().enumerate() {
            let (repetition, seen) = row.repetition.unzip();
            let mut head = vec![row.row, row.sampled, row.pending.unwrap_or(NONE), row.top.map_or(NONE, u32::from)];
            let min_p_offset = row.min_p_offset.unwrap_or(f32::NEG_INFINITY);
            head.extend([repetition.unwrap_or(1.0), row.frequency, row.presence, min_p_offset].map(f32::to_bits));
            let (biases, counts) = (row.biases.as_flattened(), row.counts.as_flattened());
            for list in [row.allowed, Some(row.banned), Some(biases), seen, Some(counts), Some(row.ends)] {
                head.extend([words.len() as u32, list.map_or(NONE, |list| list.len() as u32)]);
                words.extend_from_slice(list.unwrap_or_default());
            }
            words[index * Self::WORDS..][..Self::WORDS].copy_from_slice(&head);
        }
        words
    }
}

/// Rows of logits with their edits, on the device.
#[derive(Clone, Copy, Debug)]
pub struct EditedRows {
    /// From [`EditRow::pack`].
    pub words: OnDevice<u32>,
    /// How many rows that has.
    pub count: usize,
    /// Numbers of a row of logits.
    pub vocab: usize,
    /// `[count, stride]`: see [`EditRow::RESULT_WORDS`].
    pub results: OnDevice<u32>,
    /// Has room for the most alternatives of a row.
    pub stride: usize,
}

impl EditedRows {
    /// `shape` is `[count, vocab, stride]`.
    #[must_use]
    pub const fn new(words: OnDevice<u32>, results: OnDevice<u32>, [count, vocab, stride]: [usize; 3]) -> Self {
        Self { words, count, vocab, results, stride }
    }
}

impl Ops {
    /// Changes `logits` in place. `ids` are the step's input tokens, which only a row with a [pending](EditRow::pending) one reads.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn edit_logits(&self, logits: OnDevice<f32>, rows: &EditedRows, ids: OnDevice<i64>) -> Result<(), GpuError> {
        self.launch_edited(("edit_logits", &self.logits.edit_logits), logits, rows, ids.at_least("input tokens", 0)?)
    }

    /// Scores the `tokens` that [`Ops::sample`] gave, under the `logits` that were not edited.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn top_logprobs(&self, logits: OnDevice<f32>, rows: &EditedRows, tokens: OnDevice<u32>) -> Result<(), GpuError> {
        let tokens = tokens.at_least("numbers of sampled tokens", 2 * rows.count)?;
        self.launch_edited(("top_logprobs", &self.logits.top_logprobs), logits, rows, tokens)
    }

    fn launch_edited(
        &self,
        (name, kernel): (&'static str, &CudaFunction),
        logits: OnDevice<f32>,
        rows: &EditedRows,
        tokens: u64,
    ) -> Result<(), GpuError> {
        let logits = logits.at_least("logits", (rows.count * rows.vocab).max(1))?;
        let words = rows.words.at_least("words of edits", rows.count * EditRow::WORDS)?;
        let results = rows.results.at_least("words for results", rows.count * rows.stride.max(EditRow::RESULT_WORDS))?;
        let (vocab, stride) = (rows.vocab as u32, rows.stride as u32);
        let mut launch = self.stream.launch_builder(kernel);
        launch.arg(&logits).arg(&vocab).arg(&words).arg(&tokens).arg(&results).arg(&stride);
        // SAFETY: both kernels of logits.cu have these arguments; the lengths are checked, the kernels check each token of a list, and
        // the engine names rows of these logits and tokens.
        doing(name, unsafe { launch.launch(config(rows.count, SAMPLE_THREADS)) }).map(drop)
    }
}
