//! The random numbers and the steps of the check. They are the same for every dtype and block size.

use std::iter::once;
use std::ops::Range;

use millrace_types::engine::StepRow;
use millrace_types::ids::TokenId;
use millrace_types::layout::KvLayout;
use millrace_types::sampling::mix;
use tch::{Device, Kind, Tensor};

use crate::bench::greedy_row;
use crate::{ModelError, tensors};

/// The mean square of [`Noise`].
pub(super) const NOISE_VARIANCE: f64 = 7.0 / 6.0;
/// Noise repeats after so many numbers. It is prime, so rows do not repeat.
const NOISE_PERIOD: i64 = 65_521;

/// New tokens of four sequences. A prompt spans several tiles of attention and several chunks of a recurrent layer. The three rows of a
/// decode step are padded to four, and the second one reads the states that the first wrote.
const SHORT_STEPS: [(&str, [usize; SHORT_SEQUENCES]); 4] = [
    ("prefill", [150, 33, 2, 1]),
    ("prefill on a cached prefix", [18, 70, 1, 18]),
    ("decode", [1, 1, 1, 0]),
    ("a second decode step", [1, 1, 1, 0]),
];
const SHORT_SEQUENCES: usize = 4;
/// None of them gets longer.
const SHORT_POSITIONS: usize = 170;
/// A fifth sequence ends here, a little past a power of two.
pub(super) const LONG_POSITIONS: usize = 8200;
const LONG_CHUNK_TOKENS: usize = 24;
/// A token and its drafts, with which that sequence ends.
const DRAFT_ROWS: usize = 3;

/// Quarters from -7/4 to 7/4. They are exact in bf16 and in FP8, also after scaling by their largest, so that rounding an input adds
/// no error.
pub(super) struct Noise {
    device: Device,
    calls: u64,
}

impl Noise {
    pub(super) fn new(device: Device) -> Self {
        Self { device, calls: 0 }
    }

    /// In f32.
    pub(super) fn next(&mut self, sides: &[i64]) -> Result<Tensor, ModelError> {
        self.calls += 1;
        let count: i64 = sides.iter().product();
        let period = count.min(NOISE_PERIOD);
        let numbers: Vec<f32> = (0..period as u64).map(|at| ((mix((self.calls << 32) + at) % 15) as f32 - 7.0) / 4.0).collect();
        let repeated =
            tensors::from_f32(&numbers, &[period], Kind::Float, self.device)?.f_repeat([(count + period - 1) / period])?;
        Ok(repeated.f_narrow(0, 0, count)?.f_view(sides)?)
    }
}

/// The positions that a step computes of each of its sequences.
pub(super) struct Step {
    pub(super) name: String,
    sequences: Vec<(usize, Range<usize>)>,
    /// Whether each sequence has only the blocks that it needs in this step.
    is_packed: bool,
}

impl Step {
    /// Sequences from their first token on, in a model of so many positions.
    pub(super) fn short(positions: usize) -> Vec<Self> {
        let mut done = [0; SHORT_SEQUENCES];
        let step = |(name, tokens): (&str, [usize; SHORT_SEQUENCES])| {
            let starts = done;
            done.iter_mut().zip(tokens).for_each(|(done, new)| *done = positions.min(*done + new));
            Self::new(name.to_owned(), (0..SHORT_SEQUENCES).map(|index| (index, starts[index]..done[index])))
        };
        SHORT_STEPS.into_iter().filter_map(step).collect()
    }

    /// The end of a long sequence, whose history is never computed.
    pub(super) fn long(positions: usize) -> Vec<Self> {
        let end = positions.min(LONG_POSITIONS);
        let decode = (end - 1).saturating_sub(DRAFT_ROWS);
        let steps = [
            ("prefill", Vec::from_iter(once(decode.saturating_sub(LONG_CHUNK_TOKENS)..decode))),
            ("decode", Vec::from_iter(once(decode..decode + 1))),
            ("decode with drafts", (decode + 1..end).map(|at| at..at + 1).collect()),
        ];

        let step = |(name, rows): (&str, Vec<Range<usize>>)| {
            Self::new(format!("{name} at {end} positions"), rows.into_iter().map(|new| (SHORT_SEQUENCES, new)))
        };
        steps.into_iter().filter_map(step).collect()
    }

    /// A prompt of up to two blocks, and a decode step within its last block. Neither reads a block that the device lacks.
    pub(super) fn of_one_sequence(positions: usize, layout: KvLayout) -> Vec<Self> {
        let end = positions.min(2 * usize::from(layout.block_tokens));
        let steps = [("prefill", 0..end - 1), ("decode", end - 1..end)];
        steps.into_iter().filter_map(|(name, new)| Self::new(name.to_owned(), [(0, new)])).collect()
    }

    /// Sequences that no other step continues.
    pub(super) fn packed(name: String, positions: impl IntoIterator<Item = Range<usize>>) -> Option<Self> {
        Self::new(name, positions.into_iter().enumerate()).map(|step| Self { is_packed: true, ..step })
    }

    /// Of a packed step.
    pub(super) fn blocks(&self, layout: KvLayout) -> usize {
        self.sequences.iter().map(|(_, new)| layout.blocks(new.end)).sum()
    }

    fn new(name: String, sequences: impl IntoIterator<Item = (usize, Range<usize>)>) -> Option<Self> {
        let sequences: Vec<_> = sequences.into_iter().filter(|(_, new)| !new.is_empty()).collect();
        (!sequences.is_empty()).then_some(Self { name, sequences, is_packed: false })
    }

    pub(super) fn rows(&self, layout: KvLayout, vocab: usize) -> Vec<StepRow> {
        let mut used = 0;
        let row = |(sequence, new): &(usize, Range<usize>)| {
            let tokens: Vec<_> = new.clone().map(|at| (mix(((sequence << 16) + at) as u64) % vocab as u64) as TokenId).collect();
            let first = if self.is_packed { used } else { sequence * layout.blocks(SHORT_POSITIONS) };
            used += layout.blocks(new.end);
            greedy_row(&tokens, new.start, first..first + layout.blocks(new.end))
        };
        self.sequences.iter().map(row).collect()
    }
}

/// The blocks of the short and the long steps.
pub(super) fn blocks(positions: usize, layout: KvLayout) -> usize {
    SHORT_SEQUENCES * layout.blocks(SHORT_POSITIONS) + layout.blocks(positions.min(LONG_POSITIONS))
}
