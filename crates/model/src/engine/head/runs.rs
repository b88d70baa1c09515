//! Which tokens of a pass a head follows, and how far it drafts after them.

use std::ops::Range;

use millrace_types::engine::{RowOutput, StepRow};
use millrace_types::ids::{Slot, TokenId};

use crate::backend::{Row, Sample};

/// Neighbouring tokens of one sequence.
pub(super) struct Run<'a> {
    /// The first of its rows.
    like: Row<'a>,
    pub(super) table: &'a [Slot],
    /// The position of the first.
    pub(super) start: usize,
    /// Those that the model has computed and that stand. If a draft is wanted, the sampled token and then the draft follow.
    pub(super) tokens: Vec<TokenId>,
    /// How many the model has computed.
    pub(super) computed: usize,
    /// The index of the first among the tokens of the model's pass.
    pub(super) first: usize,
    /// Draft tokens.
    pub(super) wanted: usize,
    /// Whether each was a row of its own.
    pub(super) is_decode: bool,
    /// The sequence's first row in the step.
    pub(super) row: usize,
}

impl<'a> Run<'a> {
    /// All tokens of a pass, without drafts.
    pub(super) fn of_pass(rows: &'a [Row]) -> Vec<Self> {
        let mut first = 0;
        let run = |rows: &'a [Row]| {
            let tokens: Vec<TokenId> = rows.iter().flat_map(|row| row.tokens).copied().collect();
            let (like, table, start, computed) =
                (rows[0].clone(), &rows[rows.len() - 1].table, rows[0].start as usize, tokens.len());
            first += computed;
            Self { like, table, start, tokens, computed, first: first - computed, wanted: 0, is_decode: false, row: 0 }
        };
        rows.chunk_by(|a, b| a.attempt == b.attempt && a.end() == b.start).map(run).collect()
    }

    /// Each sequence's row of a step, with the draft tokens that were accepted. Drafts end with the table and the model's `positions`.
    pub(super) fn of_step(rows: &'a [StepRow], outputs: &[RowOutput], block_tokens: usize, positions: usize) -> Vec<Self> {
        let (mut runs, mut row, mut first) = (Vec::new(), 0, 0);
        for own in rows.chunk_by(|a, b| a.attempt == b.attempt && a.end() == b.start) {
            let sampled = |index: usize| outputs[row + index].token.as_ref().map(|token| token.id);
            let stands = |index: &usize| sampled(index - 1) == own[*index].tokens.first().copied() && sampled(*index).is_some();
            let last = (1..own.len()).take_while(stands).count();
            let mut tokens: Vec<TokenId> = own[..=last].iter().flat_map(|row| &row.tokens).copied().collect();
            let request = own[0].options.as_ref().and_then(|options| options.draft.as_ref()).zip(sampled(last));
            let table = request.map(|(request, _)| &request.table).filter(|table| table.len() > own[last].table.len());
            let (table, computed) = (table.unwrap_or(&own[last].table), tokens.len());
            let room = (table.len() * block_tokens).min(positions).saturating_sub(own[last].end() as usize);
            let wanted = request.map_or(0, |(request, _)| request.tokens.min(room));
            tokens.extend(sampled(last).filter(|_| wanted > 0));
            let (like, start, is_decode) = (Row::new(&own[0], true), own[0].start as usize, own[0].tokens.len() == 1);
            runs.extend((computed > 0).then_some(Self { like, table, start, tokens, computed, first, wanted, is_decode, row }));
            (row, first) = (row + own.len(), first + own.iter().map(|row| row.tokens.len()).sum::<usize>());
        }
        runs
    }

    pub(super) fn draft(&self) -> &[TokenId] {
        self.tokens.get(self.computed + 1..).unwrap_or_default()
    }

    pub(super) fn is_drafting(&self) -> bool {
        self.draft().len() < self.wanted
    }

    /// The tokens that the head computes: all but the last of a complete draft.
    pub(super) fn known(&self) -> usize {
        self.tokens.len().min(self.computed + self.wanted)
    }

    /// For each of those before the draft, the token of the model's pass whose state it takes. The first takes `before`.
    pub(super) fn inputs(&self, before: i64) -> impl Iterator<Item = i64> {
        [before].into_iter().chain(self.first as i64..).take(self.known())
    }

    /// Images move no rotary position of a head, and their tokens have the embedding of their id.
    pub(super) fn row(&self, tokens: Range<usize>, samples: bool, block_tokens: usize) -> Row<'_> {
        Row {
            start: (self.start + tokens.start) as u32,
            table: self.table[..(self.start + tokens.end).div_ceil(block_tokens)].into(),
            tokens: &self.tokens[tokens],
            sample: samples.then_some(Sample::Logits),
            images: None,
            adapter: None,
            pooled: false,
            defers_state: false,
            ..self.like
        }
    }

    /// Each block that the model has computed tokens of, with the index of the last among the tokens of its pass.
    pub(super) fn blocks(&self, block_tokens: usize) -> impl Iterator<Item = (Slot, usize)> {
        let end = self.start + self.computed;
        let block = move |index: usize| (self.table[index], self.first + end.min((index + 1) * block_tokens) - 1 - self.start);
        (self.start / block_tokens..end.div_ceil(block_tokens)).map(block)
    }
}
