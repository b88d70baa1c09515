//! What the startup check needs of the pool: its KV by position, through LibTorch's operators and none of our kernels.

use std::ops::Range;

use tch::{Kind, Tensor};

use super::Pool;
use crate::ModelError;
use crate::backend::{CacheId, Row};
use crate::cuda::{plan, reference};

impl Pool {
    /// Forgets all blocks. The next ones take the first slots, or with `from_end` the last.
    pub(in crate::cuda) fn restart(&mut self, from_end: bool) {
        self.forget_all();
        if from_end {
            self.map.take_last_first();
            self.windows.iter_mut().for_each(|own| own.slots.map.take_last_first());
        }
    }

    pub(in crate::cuda) fn is_fp8(&self) -> bool {
        self.layers.iter().flat_map(|layer| &layer.caches).any(|cache| cache.view.kind() == Kind::Uint8)
    }

    /// Overwrites all that `rows`, which have arrived, attend to in a layer. `values` makes a tensor of the given shape.
    pub(in crate::cuda) fn fill_contexts(
        &self,
        layer: usize,
        rows: &[Row],
        values: impl FnOnce(&[i64]) -> Result<Tensor, ModelError>,
    ) -> Result<(), ModelError> {
        let (cells, places) = (self.layer(layer), self.places_of(layer, &last_rows(rows), |row| 0..row.end())?);
        let sides = cells.size();
        reference::scatter(cells, &values(&[places.size1()?, sides[1] * sides[2], sides[4]])?.f_to_kind(self.kind)?, &places)
    }

    /// As [`Self::fill_contexts`] for the complete entries of a cache of single vectors.
    pub(in crate::cuda) fn fill_entries(
        &self,
        id: CacheId,
        rows: &[Row],
        values: impl FnOnce(&[i64]) -> Result<Tensor, ModelError>,
    ) -> Result<(), ModelError> {
        let (rows, each) = (self.on_device(&last_rows(rows)), self.layers[id.layer].caches[id.cache].view.size()[3]);
        let rows = self.window_rows(&rows).filter(|_| self.is_windowed(id)).unwrap_or(rows);
        let ratio = self.block_tokens() as i64 / each;
        let place = |row: &Row, at: i64| i64::from(row.table[(at / each) as usize].0) * each + at % each;
        let places: Vec<i64> =
            rows.iter().flat_map(|row| (0..i64::from(row.end()) / ratio).map(move |at| place(row, at))).collect();
        if places.is_empty() {
            return Ok(());
        }
        let entries = values(&[places.len() as i64, self.entry_dim(id)])?;
        self.write_entries(id, &plan::whole(&places, self.cells.device())?, &entries)
    }

    /// Numbers of an entry of such a cache.
    pub(in crate::cuda) fn entry_dim(&self, id: CacheId) -> i64 {
        self.layers[id.layer].caches[id.cache].view.size()[4]
    }

    /// What a layer has cached of the new tokens of `rows`: `[tokens * parts, kv_heads * head_dim]`.
    pub(in crate::cuda) fn new_entries(&self, layer: usize, rows: &[Row]) -> Result<Tensor, ModelError> {
        let (places, block) = (self.places_of(layer, rows, |row| row.start..row.end())?, self.block_tokens() as i64);
        let at = [places.f_divide_scalar_mode(block, "floor")?, places.f_remainder(block)?];
        let entries = reference::numbers(self.layer(layer).f_permute([0, 3, 1, 2, 4])?.f_index(&at.map(Some))?)?;
        Ok(entries.f_flatten(0, 1)?.f_flatten(1, 2)?)
    }

    fn places_of(&self, layer: usize, rows: &[Row], positions: impl Fn(&Row) -> Range<u32>) -> Result<Tensor, ModelError> {
        let (rows, block) = (self.on_device(rows), self.block_tokens() as i64);
        let rows = self.window_rows(&rows).filter(|_| self.first_cache(layer).is_windowed).unwrap_or(rows);
        let place = |row: &Row, at: i64| i64::from(row.table[(at / block) as usize].0) * block + at % block;
        let places: Vec<i64> = rows.iter().flat_map(|row| positions(row).map(move |at| place(row, at.into()))).collect();
        plan::whole(&places, self.cells.device())
    }
}

/// The last row of each sequence. A scatter that wrote one place twice would leave either number there.
fn last_rows<'a>(rows: &[Row<'a>]) -> Vec<Row<'a>> {
    rows.chunk_by(|row, next| next.follows(row)).map(|run| run[run.len() - 1].clone()).collect()
}
