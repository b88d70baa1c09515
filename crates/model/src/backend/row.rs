//! The rows that a forward pass computes. They borrow from a step, and carry what the engine has decided about each.

use std::borrow::Cow;
use std::ops::Range;

use millrace_types::engine::{RowImages, StepRow};
use millrace_types::ids::{AttemptId, Slot, TokenId};
use millrace_types::message::AdapterDigest;
use millrace_types::sampling::Sampling;

use crate::sampling::edits::Edits;

/// Computes `tokens` at positions `start..`, through the block table `table`.
#[derive(Clone, Debug)]
pub(crate) struct Row<'a> {
    pub(crate) attempt: AttemptId,
    pub(crate) tokens: &'a [TokenId],
    pub(crate) start: u32,
    pub(crate) table: Cow<'a, [Slot]>,
    /// `None` if nothing needs the logits after its last token.
    pub(crate) sample: Option<Sample<'a>>,
    /// Rotates with LongRoPE's long frequencies.
    pub(crate) long_rope: bool,
    /// The images in it, and what earlier ones do to its positions.
    pub(crate) images: Option<&'a RowImages>,
    /// Its LoRA adapter, which is loaded.
    pub(crate) adapter: Option<AdapterDigest>,
    /// If it samples, the pass gives its last hidden state in place of logits. All rows of a pass agree on this.
    pub(crate) pooled: bool,
    /// Only this engine reads its last block until that is full, so a device may keep its recurrent states.
    pub(crate) defers_state: bool,
    /// Its token may be rejected, so recurrent layers do not store the state after it. It does not start a sequence.
    pub(crate) is_draft: bool,
}

/// What becomes of a row's logits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Sample<'a> {
    /// The host needs them.
    Logits,
    /// Only a token and its scores are needed, so a device may sample it.
    Token { sampling: &'a Sampling, position: u32, edits: Option<&'a Edits> },
    /// A [pooled](Row::pooled) pass gives the hidden state of each of its tokens, and not only of the last.
    EachToken,
}

impl<'a> Row<'a> {
    /// If it samples, `needs_logits` says whether the host must do that.
    pub(crate) fn new(row: &'a StepRow, needs_logits: bool) -> Self {
        let sample = row.sample.as_ref().map(|sampling| match needs_logits {
            true => Sample::Logits,
            false => Sample::Token { sampling, position: row.sample_position(), edits: None },
        });
        Self {
            attempt: row.attempt,
            tokens: &row.tokens,
            start: row.start,
            table: Cow::Borrowed(&row.table),
            sample,
            long_rope: false,
            images: row.images.as_ref(),
            adapter: row.options.as_ref().and_then(|options| Some(options.options.adapter.as_ref()?.digest)),
            pooled: false,
            defers_state: row.defers_state,
            is_draft: false,
        }
    }

    /// With what its logits processors do.
    pub(crate) fn edited(mut self, with: Option<&'a Edits>) -> Self {
        // The device's sampler does not say which tokens its filters kept.
        if with.is_some_and(|edits| edits.scores_processed) {
            self.sample = self.sample.map(|_| Sample::Logits);
        }
        if let Some(Sample::Token { edits, .. }) = &mut self.sample {
            *edits = with;
        }
        self
    }

    /// The position after its last token.
    pub(crate) fn end(&self) -> u32 {
        self.start + self.tokens.len() as u32
    }

    /// Whether a pass gives the hidden state of each of its tokens.
    pub(crate) fn keeps_each_token(&self) -> bool {
        matches!(self.sample, Some(Sample::EachToken))
    }

    /// How many of its last tokens a pass gives logits or hidden states for.
    pub(crate) fn output_tokens(&self) -> usize {
        if self.keeps_each_token() { self.tokens.len() } else { usize::from(self.sample.is_some()) }
    }

    /// Whether it continues the sequence of another row.
    pub(crate) fn follows(&self, before: &Row) -> bool {
        let shares_blocks = || self.table.iter().zip(before.table.iter()).all(|(own, other)| own == other);
        self.attempt == before.attempt && self.start == before.end() && shares_blocks()
    }

    /// Whether it and the row that it continues have one token each, as a draft token and the token before it do.
    pub(crate) fn is_next_token_of(&self, before: &Row) -> bool {
        self.tokens.len() == 1 && before.tokens.len() == 1 && self.follows(before)
    }

    /// Whether a device may keep the states of the block whose tokens it computes up to `end`.
    pub(crate) fn keeps_state(&self, end: usize, block_tokens: usize) -> bool {
        self.defers_state && !end.is_multiple_of(block_tokens)
    }

    /// Its token `index` as a row of its own, whose logits the host needs.
    pub(crate) fn token(&self, index: usize) -> Row<'_> {
        let (tokens, start) = (&self.tokens[index..=index], self.start + index as u32);
        Row { tokens, start, table: Cow::Borrowed(&self.table), sample: Some(Sample::Logits), ..*self }
    }

    /// Its positions, cut where blocks end.
    pub(crate) fn by_block(&self, block_tokens: usize) -> impl Iterator<Item = Range<usize>> + use<> {
        let (start, end) = (self.start as usize, self.end() as usize);
        let blocks = start / block_tokens..end.div_ceil(block_tokens);
        blocks.map(move |index| start.max(index * block_tokens)..end.min((index + 1) * block_tokens))
    }
}

/// As `starts_with`, for block tables. It has no early exit, so that the comparison is vectorised.
pub(crate) fn begins_with(table: &[Slot], start: &[Slot]) -> bool {
    table.len() >= start.len() && table.iter().zip(start).fold(0, |bits, (own, other)| bits | (own.0 ^ other.0)) == 0
}

#[cfg(test)]
impl<'a> Row<'a> {
    /// A row that does not sample.
    pub(crate) fn of(tokens: &'a [TokenId], start: u32, table: &'a [Slot]) -> Self {
        Self {
            attempt: AttemptId::default(),
            tokens,
            start,
            table: table.into(),
            sample: None,
            long_rope: false,
            images: None,
            adapter: None,
            pooled: false,
            defers_state: false,
            is_draft: false,
        }
    }
}
