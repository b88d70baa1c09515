//! From the rows of a file to the panels of a [`Matrix`]. Decides where weights lie in memory, and who puts them there. Reasons and figures: `docs/design/engine.md`.

use std::io::ErrorKind;

use millrace_ggml::GgmlType;
use parking_lot::Mutex;

use super::grouped::{FP8, GroupedSource, Groups, INT4};
use super::lut::{self, Lut};
use super::{BLOCK, Encoding, Format, Matrix, Part, Source, blocks};
use crate::buffer::{Arena, Buffer, Line};
use crate::int16::{GROUP_STEPS, round_panel};
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, run};
use crate::team::Team;

/// Weights that cannot be a matrix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum MatrixError {
    /// Rows of quantised numbers that are not whole blocks, or rows of none.
    #[error("rows of {columns} numbers in {format:?}")]
    Columns {
        /// Numbers of a row.
        columns: usize,
        /// Their format.
        format: Format,
    },
    /// Bytes that are not whole rows, or none.
    #[error("{got} bytes are not rows of {row} bytes")]
    Rows {
        /// Bytes given.
        got: usize,
        /// Bytes of a row.
        row: usize,
    },
    /// The system refused.
    #[error("mapping memory for weights: {0}")]
    Memory(ErrorKind),
}

/// The room that a block takes.
struct BlockShape {
    /// Its weights and its bytes.
    size: (usize, usize),
    step_lines: usize,
    scale_sets: usize,
}

/// Makes the matrices of one model. They share their pages, and may outlive it.
pub struct Packer {
    team: Team,
    arena: Mutex<Arena>,
}

impl Packer {
    /// On `threads` threads.
    #[must_use]
    pub fn new(threads: usize) -> Self {
        Self { team: Team::new(threads), arena: Mutex::default() }
    }

    /// The threads. Each of them may pack matrices of its own.
    #[must_use]
    pub fn team(&self) -> &Team {
        &self.team
    }

    /// Copies `sources` into order, rows after rows.
    ///
    /// # Errors
    /// [`MatrixError`] when a source is not whole rows of `columns` numbers, or empty, or there is no memory for it.
    pub fn pack(&self, columns: usize, sources: &[Source<'_>]) -> Result<Matrix, MatrixError> {
        let (mut parts, mut rows) = (Vec::new(), 0);
        for source in sources {
            let mut part = self.empty_part(columns, source, rows)?;
            self.fill(&mut part, source.bytes);
            rows += part.rows;
            parts.push(part);
        }
        if rows == 0 {
            return Err(MatrixError::Rows { got: 0, row: columns });
        }
        Ok(Matrix { parts, rows, columns, order: None })
    }

    /// Copies group-quantised rows into order.
    ///
    /// # Errors
    /// [`MatrixError`] when the codes are not whole rows, or none, or there is no memory for them.
    ///
    /// # Panics
    /// When a row lacks the scale or the zero point of a group.
    pub fn pack_grouped(&self, source: &GroupedSource<'_>) -> Result<Matrix, MatrixError> {
        let (columns, row, got) = (source.groups.len(), source.row_bytes(), source.codes.len());
        if got == 0 || !got.is_multiple_of(row) {
            return Err(MatrixError::Rows { got, row });
        }
        let (rows, steps) = (got / row, columns.div_ceil(BLOCK));
        let groups = Groups::new(source, source.scale_count() / rows);
        assert!(
            source.scale_count() == rows * groups.count && source.groups.iter().all(|&group| usize::from(group) < groups.count)
        );
        assert!(source.code != INT4 || source.zeros.len() == source.scales.len());
        let format = if source.code == FP8 { Format::Q8_0 } else { Format::Q4_0 };
        let mut lines = self.zeroed(rows.div_ceil(LANES) * steps * format.lines())?;
        let mut scales = self.zeroed(rows.div_ceil(LANES) * groups.scale_lines())?;
        let mut panels: Vec<_> = lines.chunks_mut(steps * format.lines()).zip(scales.chunks_mut(groups.scale_lines())).collect();
        self.team.chunks(&mut panels, 1, 1, |index, panel| {
            source.copy_codes(index * LANES, panel[0].0);
            source.copy_scales(index * LANES, groups.count, panel[0].1);
        });
        let (step_lines, scale_sets, encoding) = (format.lines(), 2 * groups.scale_lines(), Encoding::Grouped(groups));
        Ok(Part { format, encoding, first: 0, rows, steps, step_lines, scale_sets, lines, scales }.into_matrix(columns))
    }

    /// Copies rows of GGUF blocks into order. They keep their size and their values.
    ///
    /// # Errors
    /// [`MatrixError`] when `bytes` are not whole rows of whole blocks, or none, or there is no memory for them.
    ///
    /// # Panics
    /// Unless `dtype` is `Q5_0`, `Q5_1`, `Q4_K`, `Q5_K`, `Q6_K`, `IQ4_NL` or `IQ4_XS`.
    pub fn pack_blocks(&self, columns: usize, dtype: GgmlType, bytes: &[u8]) -> Result<Matrix, MatrixError> {
        let shape =
            BlockShape { size: dtype.block(), step_lines: blocks::step_lines(dtype), scale_sets: blocks::scale_sets(dtype) };
        self.pack_rows((columns, bytes), shape, Encoding::Blocks(dtype), |row, lane, lines, sets| {
            blocks::copy_row(dtype, row, lane, lines, sets);
        })
    }

    /// Copies rows of LUT4 blocks into order: 4-bit codes into `table`, with a scale and a minimum for each 16.
    ///
    /// # Errors
    /// As [`Self::pack_blocks`].
    ///
    /// # Panics
    /// When a value of `table` is outside `-64..64`.
    pub fn pack_lut(&self, columns: usize, table: [i8; 16], bytes: &[u8]) -> Result<Matrix, MatrixError> {
        let shape = BlockShape { size: (lut::BLOCK_WEIGHTS, lut::BLOCK_BYTES), step_lines: lut::STEP_LINES, scale_sets: lut::SETS };
        self.pack_rows((columns, bytes), shape, Encoding::Lut(Lut::new(table, bytes)), lut::copy_row)
    }

    /// `copy_row` writes a row of blocks into a lane of a panel's lines and scales.
    fn pack_rows(
        &self,
        (columns, bytes): (usize, &[u8]),
        shape: BlockShape,
        encoding: Encoding,
        copy_row: impl Fn(&[u8], usize, &mut [Line], &mut [[u16; LANES]]) + Sync,
    ) -> Result<Matrix, MatrixError> {
        let (weights, block_bytes) = shape.size;
        let got = bytes.len();
        let row = columns.div_ceil(weights) * block_bytes;
        if got == 0 || !got.is_multiple_of(row) || !columns.is_multiple_of(weights) {
            return Err(MatrixError::Rows { got, row });
        }
        let (rows, steps) = (got / row, columns / BLOCK);
        let (step_lines, scale_sets) = (shape.step_lines, columns / weights * shape.scale_sets);
        let mut lines = self.zeroed(rows.div_ceil(LANES) * steps * step_lines)?;
        let mut scales = self.zeroed((rows.div_ceil(LANES) * scale_sets).div_ceil(2))?;
        let sets = bytemuck::cast_slice_mut::<Line, [u16; LANES]>(&mut scales).chunks_mut(scale_sets);
        let mut panels: Vec<_> = lines.chunks_mut(steps * step_lines).zip(sets).collect();
        self.team.chunks(&mut panels, 1, 1, |index, panel| {
            for (lane, row) in bytes.chunks_exact(row).skip(index * LANES).take(LANES).enumerate() {
                copy_row(row, lane, panel[0].0, panel[0].1);
            }
        });
        let format = Format::Q4_0;
        Ok(Part { format, encoding, first: 0, rows, steps, step_lines, scale_sets, lines, scales }.into_matrix(columns))
    }

    fn zeroed(&self, lines: usize) -> Result<Buffer, MatrixError> {
        self.arena.lock().zeroed(lines).map_err(|error| MatrixError::Memory(error.kind()))
    }

    fn empty_part(&self, columns: usize, source: &Source<'_>, first: usize) -> Result<Part, MatrixError> {
        let Source { format, bytes } = *source;
        if columns == 0 || (format.is_quantised() && !columns.is_multiple_of(BLOCK)) {
            return Err(MatrixError::Columns { columns, format });
        }
        let row = columns * format.block_bytes() / BLOCK;
        if bytes.is_empty() || !bytes.len().is_multiple_of(row) {
            return Err(MatrixError::Rows { got: bytes.len(), row });
        }
        let (rows, steps) = (bytes.len() / row, columns.div_ceil(BLOCK));
        let lines = self.zeroed(rows.div_ceil(LANES) * steps * format.lines())?;
        let scales = self.zeroed((rows.div_ceil(LANES) * panel_sets(format, steps)).div_ceil(2))?;
        let (step_lines, scale_sets) = (format.lines(), panel_sets(format, steps));
        Ok(Part { format, encoding: Encoding::Plain, first, rows, steps, step_lines, scale_sets, lines, scales })
    }

    fn fill(&self, part: &mut Part, bytes: &[u8]) {
        let (format, steps, row_bytes) = (part.format, part.steps, bytes.len() / part.rows);
        let mut rest = bytemuck::cast_slice_mut(&mut part.scales);
        let scales = std::iter::from_fn(|| rest.split_off_mut(..panel_sets(format, steps)));
        let places = bytes.chunks(LANES * row_bytes).zip(part.lines.chunks_mut(steps * format.lines())).zip(scales);
        let mut panels: Vec<_> = places.map(|((rows, lines), scales)| Panel { format, rows, row_bytes, lines, scales }).collect();
        self.team.chunks(&mut panels, 1, 1, |_, panel| run(Isa::best(), &mut panel[0]));
    }
}

impl Part {
    fn into_matrix(self, columns: usize) -> Matrix {
        Matrix { rows: self.rows, parts: vec![self], columns, order: None }
    }
}

/// The room that the scales of a panel take, in sets of 16 halves.
fn panel_sets(format: Format, steps: usize) -> usize {
    if format == Format::Int16 { 2 * steps.div_ceil(GROUP_STEPS) } else { steps * format.scales() }
}

/// Up to 16 rows, and where they go.
struct Panel<'a> {
    format: Format,
    rows: &'a [u8],
    row_bytes: usize,
    lines: &'a mut [Line],
    scales: &'a mut [[u16; LANES]],
}

impl Kernel for &mut Panel<'_> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        if self.format.is_quantised() {
            return self.copy_blocks();
        }
        self.copy_words(s);
        if self.format == Format::Int16 {
            for (group, scales) in self.lines.chunks_mut(GROUP_STEPS * LANES).zip(bytemuck::cast_slice_mut(self.scales)) {
                *scales = round_panel(s, group);
            }
        }
    }
}

impl Panel<'_> {
    /// A line of each row at a time: row by row, each line of the panel would be fetched 16 times.
    #[inline(always)]
    fn copy_words<S: Simd>(&mut self, s: S) {
        const LINE_BYTES: usize = size_of::<Line>();
        for (index, lines) in self.lines.as_chunks_mut().0.iter_mut().enumerate() {
            let mut by_row = [Line([0; LANES]); LANES];
            for (row, line) in self.rows.chunks_exact(self.row_bytes).zip(&mut by_row) {
                let rest = row.get(index * LINE_BYTES..).unwrap_or_default();
                match rest.first_chunk::<LINE_BYTES>() {
                    Some(bytes) => *line = bytemuck::pod_read_unaligned(bytes),
                    None => bytemuck::bytes_of_mut(line)[..rest.len()].copy_from_slice(rest),
                }
            }
            s.transpose(&by_row, lines);
        }
    }

    fn copy_blocks(&mut self) {
        let (size, sets) = (self.format.block_bytes(), self.format.scales());
        let flip = if self.format == Format::Q8_0 { 0x8080_8080 } else { 0 };
        let steps = self.lines.chunks_exact_mut(self.format.lines()).zip(self.scales.chunks_exact_mut(sets));
        for (step, (lines, scales)) in steps.enumerate() {
            for (lane, row) in self.rows.chunks_exact(self.row_bytes).enumerate() {
                let (halves, words) = row[step * size..][..size].split_at(2 * sets);
                scales.iter_mut().zip(halves.as_chunks().0).for_each(|(set, half)| set[lane] = u16::from_le_bytes(*half));
                lines.iter_mut().zip(words.as_chunks().0).for_each(|(line, word)| line.0[lane] = u32::from_le_bytes(*word) ^ flip);
            }
        }
    }
}
