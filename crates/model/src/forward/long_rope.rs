//! LongRoPE over a prefix cache.
//!
//! Once a sequence outgrows the context of the pre-training, transformers recomputes all of it with other frequencies. Cached blocks are
//! shared and never rewritten, so each block holds both versions of its KV: the short one in its first pages, the long one in the rest.
//! A backend sees the two halves as two physical blocks, `2 slot` and `2 slot + 1`, and each row as up to two rows of the same step.

use millrace_checkpoint::ModelSpec;
use millrace_types::ids::Slot;

use crate::backend::Row;

/// Maps a step's rows to those of a slab whose blocks are halved.
#[derive(Clone, Copy)]
pub(super) struct LongRope {
    /// Tokens of the longest sequence that samples from the short version.
    short_tokens: u32,
}

impl LongRope {
    pub(super) fn of(spec: &ModelSpec) -> Option<Self> {
        spec.long_rope().map(|long| Self { short_tokens: long.short_tokens as u32 })
    }

    /// The short version of each row, as far as there is one, and the long one. Only one of them samples.
    pub(super) fn versions<'a>(self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        let versions = |row: Row<'a>| {
            let version = |long_rope: bool, tokens: usize| Row {
                tokens: &row.tokens[..tokens.min(row.tokens.len())],
                // Entries past the row's end are not checked, and never read.
                table: row.table.iter().map(|slot| Slot(slot.0.wrapping_mul(2) + u32::from(long_rope))).collect(),
                sample: row.sample.filter(|_| long_rope == (row.end() > self.short_tokens)),
                long_rope,
                ..row
            };
            let left = self.short_tokens.saturating_sub(row.start) as usize;
            (left > 0).then(|| version(false, left)).into_iter().chain([version(true, row.tokens.len())])
        };
        rows.iter().flat_map(|row| self.split(row)).flat_map(versions).collect()
    }

    /// Cuts a row that keeps each token where its tokens begin to take the long version.
    fn split<'a>(self, row: &Row<'a>) -> Vec<Row<'a>> {
        let has_both = row.start < self.short_tokens && self.short_tokens < row.end();
        if !(has_both && row.keeps_each_token()) {
            return vec![row.clone()];
        }
        let (short, long) = row.tokens.split_at((self.short_tokens - row.start) as usize);
        vec![Row { tokens: short, ..row.clone() }, Row { tokens: long, start: self.short_tokens, ..row.clone() }]
    }
}
