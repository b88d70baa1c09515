//! Finds the draft rows of a step, and advances recurrent states by those that the sampled tokens confirm.

use millrace_types::engine::{EngineError, RowOutput, StepRow};
use millrace_types::ids::TokenId;

use super::ModelEngine;
use crate::backend::Row;

/// Adds the next row of a step, [marked](Row::is_draft) if it is a draft.
pub(super) fn push_marked<'a>(mut rows: Vec<Row<'a>>, row: Row<'a>) -> Vec<Row<'a>> {
    let is_draft = rows.last().is_some_and(|before| is_draft_after(before, &row));
    rows.push(Row { is_draft, ..row });
    rows
}

/// See [`millrace_types::engine::StepInput::rows`].
fn is_draft_after(before: &Row, row: &Row) -> bool {
    before.sample.is_some() && row.sample.is_some() && row.tokens.len() == 1 && row.follows(before)
}

impl ModelEngine {
    /// Call it once `outputs` have their tokens. It accepts the same draft tokens as the scheduler does.
    pub(super) fn confirm_drafts(&mut self, rows: &[StepRow], outputs: &[RowOutput]) -> Result<(), EngineError> {
        if !self.is_recurrent {
            return Ok(());
        }
        let sampled = outputs.iter().map(|output| output.token.as_ref().map(|token| token.id));
        let step: Vec<(Row, Option<TokenId>)> = rows.iter().map(|row| Row::new(row, true)).zip(sampled).collect();
        let accepted: Vec<_> = step.chunk_by(|a, b| is_draft_after(&a.0, &b.0)).filter_map(accepted).collect();
        let rows: Vec<Row> = accepted
            .iter()
            .map(|(last, tokens)| Row { tokens, start: last.end() - tokens.len() as u32, sample: None, ..Row::clone(last) })
            .collect();
        if rows.is_empty() { Ok(()) } else { self.decoder.confirm_drafts(&rows) }
    }
}

/// The last accepted draft row of a sequence, and all accepted tokens. Each row comes with the token that was sampled after it.
fn accepted<'s, 'a>(sequence: &'s [(Row<'a>, Option<TokenId>)]) -> Option<(&'s Row<'a>, Vec<TokenId>)> {
    let confirmed = sequence.windows(2).take_while(|pair| pair[0].1 == Some(pair[1].0.tokens[0]) && pair[1].1.is_some());
    let tokens: Vec<TokenId> = confirmed.map(|pair| pair[1].0.tokens[0]).collect();
    (!tokens.is_empty()).then(|| (&sequence[tokens.len()].0, tokens))
}
