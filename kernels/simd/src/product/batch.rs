//! Divides matmuls into work items. Several can share one parallel section, as the experts of a layer do: one of them alone has too
//! few items for many cores.

use super::{Call, Into, Kind, Products, ROWS_BLOCK, forms};
use crate::matrix::Matrix;
use crate::rows::{Input, Norm, TILE_ROWS};
use crate::team::{Parts, Team};

/// Blocks of rows shrink until each thread has so many items, so that few threads wait for the last one.
const THREAD_ITEMS_MIN: usize = 3;
/// AMX multiplies two tiles of rows at a time.
const BLOCK_ROWS_MIN: usize = 2 * TILE_ROWS;

/// One of the matmuls of [`Products::multiply_all`].
pub struct Matmul<'a> {
    x: &'a [f32],
    picked: Option<&'a [usize]>,
    matrix: &'a Matrix,
    kind: Kind,
    out: Parts<'a, f32>,
}

impl<'a> Matmul<'a> {
    /// `x W^T`, where `x` is `[rows, columns]`.
    #[must_use]
    pub fn new(x: &'a [f32], matrix: &'a Matrix, out: Into<'a>) -> Self {
        let (kind, out) = match out {
            Into::Set(out) => (Kind::Set, out),
            Into::Add(out) => (Kind::Add, out),
            Into::SwiGlu(out) => (Kind::SwiGlu, out),
        };
        Self { x, picked: None, matrix, kind, out: Parts::new(out) }
    }

    /// Multiplies only these rows of `x`. The output has a row for each.
    #[must_use]
    pub fn of_rows(self, rows: &'a [usize]) -> Self {
        Self { picked: Some(rows), ..self }
    }

    fn is_mixed(&self) -> bool {
        matches!((self.kind, self.matrix.parts.as_slice()), (Kind::SwiGlu, [gate, up]) if !gate.is_like(up))
    }
}

impl Products {
    /// Computes matmuls with equally many columns in one parallel section, after one that prepares their rows. Each output has the
    /// bits that [`Self::multiply`] gives it.
    ///
    /// # Panics
    /// As [`Self::multiply`], and when the columns differ.
    pub fn multiply_all(&mut self, norm: Option<Norm<'_>>, matmuls: Vec<Matmul<'_>>) {
        let (isa, precision) = (self.isa, self.precision);
        let mut inputs = Vec::with_capacity(matmuls.len());
        for matmul @ &Matmul { x, picked, matrix, .. } in &matmuls {
            let count = picked.map_or(x.len() / matrix.columns(), <[usize]>::len);
            inputs.push(Input { x, picked, matrix, forms: forms(isa, matrix, count, precision, matmul.is_mixed()) });
        }
        let all_rows = self.rows.fill(&self.team, isa, &inputs, norm);

        let mut calls = Vec::with_capacity(matmuls.len());
        for (matmul, rows) in matmuls.iter().zip(&all_rows) {
            let Matmul { matrix, kind, ref out, .. } = *matmul;
            let width = if kind == Kind::SwiGlu { matrix.rows() / 2 } else { matrix.rows() };
            assert_eq!(out.len(), rows.count() * width, "{} rows of {width} outputs", rows.count());
            calls.push(Call { isa, rows, matrix, precision, mixed: matmul.is_mixed(), kind, width, out });
        }
        run_all(&self.team, &calls);
    }
}

/// The items of one call.
struct Items {
    first: usize,
    end: usize,
    pairs: usize,
}

/// Runs all `calls` in one section. An item is a pair of panels and a block of rows.
pub(super) fn run_all(team: &Team, calls: &[Call<'_>]) {
    let mut block_rows = ROWS_BLOCK;
    let mut all = items(calls, block_rows);
    let rows_max = calls.iter().map(|call| call.rows.count()).max().unwrap_or(0);
    let total = |all: &[Items]| all.last().map_or(0, |last| last.end);
    while rows_max.min(block_rows) > BLOCK_ROWS_MIN && total(&all) < THREAD_ITEMS_MIN * team.threads() {
        block_rows /= 2;
        all = items(calls, block_rows);
    }

    team.each(total(&all), 1, |item| {
        let index = all.partition_point(|items| items.end <= item);
        let (call, items) = (&calls[index], &all[index]);
        let pair = (item - items.first) % items.pairs;
        let first_row = (item - items.first) / items.pairs * block_rows;
        let next = match calls.get(index + 1) {
            Some(next_call) if item + 1 == items.end => next_call.pair(0),
            _ => call.pair((pair + 1) % items.pairs),
        };
        call.item(pair, first_row..call.rows.count().min(first_row + block_rows), next);
    });
}

fn items(calls: &[Call<'_>], block_rows: usize) -> Vec<Items> {
    let mut all = Vec::with_capacity(calls.len());
    let mut first = 0;
    for call in calls {
        let pairs = call.kind.pairs(call.matrix);
        let end = first + pairs * call.rows.count().div_ceil(block_rows);
        all.push(Items { first, end, pairs });
        first = end;
    }
    all
}
