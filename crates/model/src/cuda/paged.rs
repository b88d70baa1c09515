//! A step's rows as paged FlashAttention takes them: a rectangle of block tables, each from the first block that its row sees.

use std::ops::Range;

use millrace_kernels::cuda::CONTEXT_NUMBERS;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::Row;
use crate::cuda::plan::{Ground, Plan, SingleTokens, View, small};
use crate::cuda::vllm::PagedRows;

/// Tables are padded to a multiple of so many positions, the kernels' largest tile, so that a tile never reads beyond them.
pub(super) const TILE_POSITIONS: usize = 256;
/// Where [`millrace_kernels::cuda::context_numbers`] has the first token of a run.
const RUN_FIRST: i64 = 3;

/// The steps that paged FlashAttention computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Paged {
    Never,
    /// Those with a row of several tokens.
    Prompts,
    /// Also decode steps without drafts.
    Decodes,
    Always,
}

impl Paged {
    const fn takes_decodes(self, has_drafts: bool) -> bool {
        matches!((self, has_drafts), (Self::Always, _) | (Self::Decodes, false))
    }
}

impl View {
    /// `None` for a step that is computed in another way.
    pub(super) fn paged_rows(self, step: &[Row], ground: Ground<'_>) -> Result<Option<PagedRows>, ModelError> {
        let (chunk, block) = (self.window.filter(|_| ground.model.chunked), usize::from(ground.layout.block_tokens));
        // A token and its drafts are one run of queries, which has the table of its last token.
        let mut parts: Vec<(&Row, Range<usize>)> = Vec::new();
        for run in step.chunk_by(|row, next| next.is_next_token_of(row)) {
            let last = &run[run.len() - 1];
            parts.extend(cut(run[0].start as usize..last.end() as usize, chunk).map(|at| (last, at)));
        }

        let tokens_max = parts.iter().map(|(_, at)| at.len()).max().unwrap_or(0);
        let has_prompt = tokens_max > 1 && step.iter().any(|row| row.tokens.len() > 1);
        let takes_step = if has_prompt { self.paged >= Paged::Prompts } else { self.paged.takes_decodes(tokens_max > 1) };
        if !takes_step || step.iter().any(Row::is_bidirectional) {
            return Ok(None);
        }

        let first_block = |at: &Range<usize>| ground.model.context(at.start, self.window).start / block;
        let contexts: Vec<i32> = parts.iter().map(|(_, at)| (at.end - first_block(at) * block) as i32).collect();
        let context_max = contexts.iter().max().map_or(0, |most| *most as usize);
        let width = context_max.next_multiple_of(TILE_POSITIONS).div_ceil(block);
        let (mut tables, mut starts) = (vec![0; parts.len() * width], vec![0]);
        for ((row, at), table) in parts.iter().zip(tables.chunks_mut(width)) {
            table.iter_mut().zip(&row.table[first_block(at)..at.end.div_ceil(block)]).for_each(|(to, slot)| *to = slot.0 as i32);
            starts.push(starts[starts.len() - 1] + at.len() as i32);
        }
        let lists = [tables, starts, contexts];
        let lists = small(&lists.concat(), ground.device)?.f_split_with_sizes(lists.map(|list| list.len() as i64), 0)?;
        let [tables, starts, contexts] = <[Tensor; 3]>::try_from(lists).expect("one for each list");
        let (tables, longest) = (tables.f_view([-1, width as i64])?, [tokens_max as i64, context_max as i64]);
        Ok(Some(PagedRows { starts, contexts, tables, longest, window: self.sliding_window(ground) }))
    }

    /// The same from the flat tables of a padded step, computed on the device in shapes that follow from its size alone.
    fn padded_rows(self, singles: &SingleTokens, ground: Ground<'_>) -> Result<PagedRows, ModelError> {
        let (block, ints) = (i64::from(ground.layout.block_tokens), (Kind::Int, ground.device));
        let context_max = self.window.map_or(usize::MAX, |window| window.saturating_add(block as usize)).min(ground.context_max);
        let width = context_max.next_multiple_of(TILE_POSITIONS).div_ceil(block as usize) as i64;
        let seen = singles.contexts.f_view([-1, CONTEXT_NUMBERS as i64])?;
        let (rows, first_block) = (seen.size()[0], seen.f_select(1, 0)?.f_divide_scalar_mode(block, "floor")?);
        let contexts = seen.f_select(1, 1)?.f_sub(&first_block.f_mul_scalar(block)?)?;
        // Entries beyond a row's last block repeat it.
        let last = contexts.f_sub_scalar(1)?.f_divide_scalar_mode(block, "floor")?.f_unsqueeze(1)?;
        let firsts = singles.tables.f_narrow(0, 0, rows)?.f_add(&first_block)?.f_unsqueeze(1)?;
        let entries = Tensor::f_arange(width, ints)?.f_minimum(&last)?.f_add_(&firsts)?;
        let tables = singles.tables.f_index_select(0, &entries.f_view([-1])?)?.f_view([rows, width])?;

        // Each row starts where its run does. So the last row of a run has all its queries, and the others have none.
        let starts = Tensor::f_arange(rows + 1, ints)?;
        if singles.has_drafts {
            starts.f_narrow(0, 0, rows)?.f_copy_(&seen.f_select(1, RUN_FIRST)?)?;
        }
        let longest = [if singles.has_drafts { rows } else { 1 }, context_max as i64];
        Ok(PagedRows { starts, contexts, tables, longest, window: self.sliding_window(ground) })
    }

    /// With chunked attention, a table begins with the chunk, so its row sees all of it.
    fn sliding_window(self, ground: Ground<'_>) -> Option<usize> {
        self.window.filter(|_| !ground.model.chunked)
    }
}

impl Plan {
    /// Makes the tables of a padded step, unless an earlier layer has.
    pub(super) fn page_padded(&mut self, ground: Ground<'_>) -> Result<(), ModelError> {
        for (window, batch) in self.batches.iter_mut().filter(|(_, batch)| batch.paged.is_none()) {
            let Some(singles) = &batch.singles else { continue };
            let view = ground.views.iter().find(|view| view.window == *window && view.paged.takes_decodes(singles.has_drafts));
            batch.paged = view.map(|view| view.padded_rows(singles, ground)).transpose()?;
        }
        Ok(())
    }
}

/// Cuts positions where a `chunk` of attention ends.
fn cut(Range { start, end }: Range<usize>, chunk: Option<usize>) -> impl Iterator<Item = Range<usize>> {
    let chunk = chunk.unwrap_or(end);
    (start / chunk..end.div_ceil(chunk)).map(move |index| start.max(index * chunk)..end.min((index + 1) * chunk))
}
