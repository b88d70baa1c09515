//! What a model's weights take on a GPU that keeps quantised matrices as they are stored.
//!
//! The files say how each is stored, and their headers are enough for that. Without them it is estimated from the config.

use std::collections::{BTreeMap, HashMap};

use millrace_ggml::GgmlType;
use millrace_types::layout::Dtype;

use super::estimate;
use super::method::{Format, Method};
use crate::gpu::GpuWeights;
use crate::mapping::MappedFile;
use crate::spec::Weight;
use crate::{Checkpoint, CheckpointError, ModelSpec, directory, directory_config};

/// A GPU's kernels read so many neighbouring weights at a time.
const UNIT: usize = 8;

/// The quantised weights of a checkpoint that is open without its weight files.
pub(crate) type Formats = HashMap<String, Format>;

impl Checkpoint {
    /// The bytes of a matrix of a linear layer on a GPU, if it stays quantised there. Reads nothing.
    pub fn packed_bytes(&self, weight: &Weight) -> Option<usize> {
        if !matches!(weight.shape[..], [_, columns] if columns.is_multiple_of(UNIT)) {
            return None;
        }
        self.quantized_weight_bytes(weight).or_else(|| {
            let dtype = self.tensor_type(&weight.name)?;
            let whole_blocks = dtype.block().0 > 1 && !weight.cut.as_ref().is_some_and(|cut| cut.splits_blocks(dtype.block().0));
            dtype.bytes_for(&weight.shape).filter(|_| whole_blocks)
        })
    }

    /// A function from this model's spec, or that of a rank, to the bytes of its weights on a GPU that computes in `dtype`.
    pub fn gpu_weight_bytes(&self, dtype: Dtype) -> impl Fn(&ModelSpec) -> u64 {
        let weights = GpuWeights::stored(self, dtype);
        move |spec| weights.bytes(spec)
    }

    /// The host memory of the n-gram tables that these ranks share.
    pub fn ngram_table_bytes(&self, ranks: &[ModelSpec]) -> u64 {
        let bytes = |table: &Weight| {
            let plain = || self.tensor_type(&table.name).unwrap_or(GgmlType::BF16).bytes_for(&table.shape);
            self.packed_or_estimated_bytes(table).or_else(plain).unwrap_or(0) as u64
        };
        let tables: BTreeMap<_, _> =
            ranks.iter().flat_map(ModelSpec::ngram_tables).map(|table| (&table.name, bytes(table))).collect();
        tables.values().sum()
    }

    /// Whether it is quantised and has no weight files, so that only their headers could tell its exact size.
    pub fn needs_headers(&self) -> bool {
        !self.has_weights() && self.quantization().is_some()
    }

    /// Takes the format of each weight from `headers`, which are the beginnings of all safetensors files.
    pub(crate) fn adopt_headers(&mut self, headers: Vec<MappedFile>) -> Result<(), CheckpointError> {
        let stored = directory::of_headers(headers, &self.config, self.quantization().as_ref())?;
        let format = |weight: &Weight| stored.layout(&weight.name).map(Format::of);
        let spec = self.spec();
        let formats: Formats =
            spec.weights().into_iter().filter_map(|weight| Some((weight.name.clone(), format(weight)?))).collect();
        self.formats = formats.into();
        Ok(())
    }

    /// As [`Self::packed_bytes`], but also without the weight files.
    pub(crate) fn packed_or_estimated_bytes(&self, weight: &Weight) -> Option<usize> {
        if self.has_weights() { self.packed_bytes(weight) } else { estimated_bytes(weight, self.format(weight)?) }
    }

    /// The columns of a whole matrix that share a scale. `None` unless a row has several such groups.
    pub(crate) fn group_columns(&self, weight: &Weight) -> Option<usize> {
        let of_codebook = || Some(self.weights.slot(&weight.name)?.codebook()?.block().0);
        let of_gguf = || of_codebook().or_else(|| self.tensor_type(&weight.name).map(|stored| stored.block().0));
        self.format(weight).map(|format| format.group).or_else(of_gguf).filter(|group| (2..weight.shape[1]).contains(group))
    }

    fn format(&self, weight: &Weight) -> Option<Format> {
        if self.has_weights() {
            return self.weights.layout(&weight.name).map(Format::of);
        }
        let estimated = || self.quantization().map(|method| estimate::formats(&self.config, &self.spec(), &method));
        self.formats.get_or_init(|| estimated().unwrap_or_default()).get(&weight.name).copied()
    }

    fn quantization(&self) -> Option<Method> {
        directory_config::read(self.path(), String::new(), &self.overrides).ok()?.1
    }
}

impl Format {
    fn of(layout: &super::Layout) -> Self {
        Self::new(layout.code, Some(layout.block))
    }
}

fn estimated_bytes(weight: &Weight, Format { code, group }: Format) -> Option<usize> {
    let [rows, columns] = weight.shape[..] else { return None };
    columns.is_multiple_of(UNIT).then(|| rows * (code.row_bytes(columns) + code.scale_bytes(columns.div_ceil(group))))
}
