//! A weight of the spec, and how tensor parallelism may split it (Megatron-LM, arXiv 1909.08053, section 3).
//!
//! [`Shard`] says where a weight can be cut. `split` decides which rank gets which piece, and notes it as a [`Cut`].

use std::ops::Range;

/// One tensor of a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Weight {
    /// The canonical name, as [`Checkpoint::tensor`](crate::Checkpoint::tensor) takes it.
    pub name: String,
    /// Outermost side first; a matrix is `[out, in]`. With a `cut`, the shape of what is left.
    pub shape: Vec<usize>,
    /// How it is split between ranks.
    pub shard: Shard,
    /// In a rank's spec, the slice of the stored tensor that the rank holds. `None`: all of it.
    pub cut: Option<Cut>,
    pub(crate) values: Values,
}

/// Where a weight's numbers come from. Factors are the bits of an `f32`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    Stored,
    /// The stored ones times a factor.
    Scaled(u32),
    /// All are the same, and the checkpoint has no tensor.
    Constant(u32),
    /// The stored ones, which must be indices below this.
    Below(usize),
}

/// Some rows or columns of a tensor, joined in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cut {
    /// Which side is cut.
    pub axis: Axis,
    /// Ascending, none empty.
    pub ranges: Vec<Range<usize>>,
}

/// A side of a tensor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Axis {
    /// The first.
    Rows,
    /// The second of a matrix.
    Columns,
}

impl Cut {
    /// Rows or columns that are left.
    pub fn count(&self) -> usize {
        self.ranges.iter().map(Range::len).sum()
    }

    /// Whether it goes through blocks of so many neighbouring numbers of a row.
    pub fn splits_blocks(&self, numbers: usize) -> bool {
        self.axis == Axis::Columns && self.ranges.iter().any(|range| range.start % numbers != 0 || range.end % numbers != 0)
    }
}

/// How a weight is split between ranks. The parts of an axis lie one after another and cover it; each is split by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shard {
    /// Not split.
    Replicated,
    /// By output rows, the first axis (vLLM's `ColumnParallelLinear`).
    Rows(Vec<Part>),
    /// By input columns, the last axis (vLLM's `RowParallelLinear`). The ranks' outputs are summed, and a bias is added once.
    Columns(Vec<Part>),
    /// Whole, on the rank that holds the routed expert of this index.
    Expert(usize),
}

/// A run of `count * len` rows or columns, which may be cut only between its units.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part {
    /// What a unit is. Within a mixer or an MLP, a rank must hold the same units of every part of that kind.
    pub unit: Unit,
    /// How many units.
    pub count: usize,
    /// Rows or columns of each.
    pub len: usize,
}

/// What must stay on one rank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// A query head.
    QueryHead,
    /// A KV head, which every rank with one of its query heads needs.
    KvHead,
    /// A key head of a Gated DeltaNet layer or a group of a Mamba-2 layer, with the value heads that read it. Or a channel of a
    /// convolution, or a column of an n-gram table.
    DeltaHead,
    /// One element of an MLP's intermediate state.
    Channel,
}

/// One matmul, `x W^T + bias`, whose `W` is one or more weights, rows after rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Linear {
    /// At least one; all have the same columns.
    pub weights: Vec<Weight>,
    /// One for each weight, or none at all.
    pub biases: Vec<Weight>,
}

/// An RMS norm, or a LayerNorm where it has a bias.
#[derive(Debug, Clone, PartialEq)]
pub struct Norm {
    /// `[width]`.
    pub weight: Weight,
    /// `[width]`.
    pub bias: Option<Weight>,
    /// Added to the mean square before its root.
    pub eps: f64,
}

impl Weight {
    /// A stored tensor that is not split.
    pub(crate) fn replicated(name: String, shape: &[usize]) -> Self {
        Self { name, shape: shape.to_vec(), shard: Shard::Replicated, cut: None, values: Values::Stored }
    }

    /// False for a weight whose numbers the architecture fixes.
    pub fn is_stored(&self) -> bool {
        !matches!(self.values, Values::Constant(_))
    }

    /// Some of its rows. Each range lies within one range of the weight's own cut, if it has one.
    pub(super) fn select_rows(&self, rows: impl IntoIterator<Item = Range<usize>>) -> Self {
        let stored = |row: usize| self.cut.as_ref().map_or(Some(row), |cut| cut.ranges.iter().cloned().flatten().nth(row));
        let of_stored = |rows: Range<usize>| stored(rows.start).map(|first| first..first + rows.len());
        let cut = Cut { axis: Axis::Rows, ranges: rows.into_iter().filter_map(of_stored).collect() };
        Self { shape: [&[cut.count()], &self.shape[1..]].concat(), cut: Some(cut), ..self.clone() }
    }

    /// The product of its sides.
    pub fn elements(&self) -> usize {
        self.shape.iter().product()
    }
}

impl Linear {
    /// Width of the output.
    pub fn rows(&self) -> usize {
        self.weights.iter().map(|weight| weight.shape[0]).sum()
    }

    /// A table's first `rows` rows, which it has.
    #[must_use]
    pub fn first_rows(&self, rows: usize) -> Self {
        let cut = |all: &[Weight]| all.iter().map(|weight| weight.select_rows(std::iter::once(0..rows))).collect();
        if rows < self.rows() { Self { weights: cut(&self.weights), biases: cut(&self.biases) } } else { self.clone() }
    }

    /// Width of the input.
    pub fn columns(&self) -> usize {
        self.weights[0].shape[1]
    }
}
