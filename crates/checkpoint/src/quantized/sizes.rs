//! What a model's weights take on a GPU that keeps quantised matrices as they are stored.
//!
//! The files say how each is stored. Without them, as in `millctl model show` of a Hugging Face id, it is estimated from the config.

use std::collections::BTreeMap;

use millrace_types::layout::Dtype;
use tokenizers::utils::SysRegex;

use super::method::{Format, Kind, Method};
use crate::gpu::GpuWeights;
use crate::spec::{Shard, Weight};
use crate::{Checkpoint, ModelConfig, ModelSpec, directory_config, names};

/// A GPU's kernels read so many neighbouring weights at a time.
const UNIT: usize = 8;

/// The weights that a config says are quantised.
type Estimated = BTreeMap<String, Format>;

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

    /// As [`Self::packed_bytes`], but also without the weight files.
    pub(crate) fn packed_or_estimated_bytes(&self) -> impl Fn(&Weight) -> Option<usize> {
        let estimated = if self.has_weights() { Estimated::new() } else { self.estimate_quantized() };
        move |weight| self.packed_bytes(weight).or_else(|| estimated_bytes(weight, *estimated.get(&weight.name)?))
    }

    fn estimate_quantized(&self) -> Estimated {
        let Ok((.., Some(method))) = directory_config::read(self.path(), String::new(), &self.overrides) else {
            return Estimated::new();
        };
        let (spec, modules) = (self.spec(), Modules::new(&self.config, &method));
        let mut weights = spec.weights();
        weights.retain(|weight| !modules.ignores(weight));
        if let Some(selection) = &method.selection {
            return selection.formats(&self.config, &weights);
        }
        weights.into_iter().filter_map(|weight| Some((weight.name.clone(), modules.format(weight)?))).collect()
    }
}

/// What a config says about single modules, under their canonical names.
struct Modules<'a> {
    method: &'a Method,
    ignored: Vec<SysRegex>,
    /// The routed experts of a layer have one entry.
    named: BTreeMap<String, Format>,
    patterns: Vec<(SysRegex, Format)>,
}

impl<'a> Modules<'a> {
    /// An entry is a regular expression after `re:`. Otherwise it names a module; to be ignored, a part of the name in which `*` stands
    /// for anything is enough.
    fn new(config: &ModelConfig, method: &'a Method) -> Self {
        let regex = |entry: &str| SysRegex::new(&format!("^(?:{})", entry.strip_prefix("re:")?)).ok();
        let glob = |entry: &str| {
            let part = names::module(config, entry).replace("language_model.", "").replace('.', r"\.").replace('*', ".*");
            SysRegex::new(&format!(r"(^|\.){part}(\.|$)")).ok()
        };
        let targets = || method.targets.iter();
        Self {
            method,
            ignored: method.ignored.iter().filter_map(|entry| regex(entry).or_else(|| glob(entry))).collect(),
            named: targets().map(|(name, format)| (without_expert(&names::module(config, name)).into(), *format)).collect(),
            patterns: targets().filter_map(|(entry, format)| Some((regex(entry)?, *format))).collect(),
        }
    }

    fn ignores(&self, weight: &Weight) -> bool {
        self.ignored.iter().any(|pattern| pattern.find_iter(weight.name.trim_end_matches(".weight")).next().is_some())
    }

    /// Unless the config lists their targets, quantisers take the projections of the layers.
    fn format(&self, weight: &Weight) -> Option<Format> {
        let (Self { method, named, patterns, .. }, module) = (self, weight.name.trim_end_matches(".weight"));
        let matches = |pattern: &SysRegex| pattern.find_iter(module).next().is_some();
        let own = named.get(without_expert(module)).copied();
        let taken = if method.kind == Kind::Mxfp4 { module.contains(".experts.") } else { module.contains("_proj") };
        if own.is_none() && (method.targets_only || !taken) {
            return None;
        }
        let matched = || patterns.iter().find(|(pattern, _)| matches(pattern)).map(|(_, format)| *format);
        let of_experts = method.experts.filter(|_| matches!(weight.shard, Shard::Expert(_)));
        let widest = Format::new(method.code, method.blocks.iter().copied().max_by_key(|[_, columns]| *columns));
        Some(own.or_else(matched).or(of_experts).or(named.get("Linear").copied()).unwrap_or(widest))
    }
}

/// For a projection of a routed expert, the module of all experts.
fn without_expert(module: &str) -> &str {
    module.find(".experts.").map_or(module, |at| &module[..at + ".experts".len()])
}

fn estimated_bytes(weight: &Weight, Format { code, group }: Format) -> Option<usize> {
    let [rows, columns] = weight.shape[..] else { return None };
    columns.is_multiple_of(UNIT).then(|| rows * (code.row_bytes(columns) + code.scale_bytes(columns.div_ceil(group))))
}
