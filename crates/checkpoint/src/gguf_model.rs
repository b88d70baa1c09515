//! What a GGUF file means: its configuration and its tensors under canonical names.
//!
//! The converter's conventions come from llama.cpp (`convert_hf_to_gguf.py`, `gguf-py/gguf/constants.py`).

use crate::directory_parts::Heads;
use crate::families::{GgufFamily, InGguf, RopeExtent};
use crate::gguf::{Gguf, Info};
use crate::weights::{Order, Slot, Weights};
use crate::{
    Architecture, Attention, AttentionKind, CheckpointError, Grouped, LAYERS_MAX, Mlp, ModelConfig, ModelSpec, Norm, NormKind,
    Positions, Rope, Scaling, TensorView, Yarn, gguf_keys, gguf_parts, gguf_text, names,
};
use millrace_ggml::GgmlType;
use std::collections::BTreeSet;
use std::path::Path;

/// `tokenizer.ggml.token_type` of a control token.
pub(crate) const TOKEN_CONTROL: i64 = 3;
/// The converter writes 1e30 for the divisor of a rotary pair that does not turn.
const STILL_DIVISOR_MIN: f32 = 1e29;

/// Reads the configuration. `files` are the bytes of the model's, whole.
pub(crate) fn config(gguf: &Gguf<'_>, files: &[&[u8]], name: String) -> Result<ModelConfig, CheckpointError> {
    let file = gguf.file;
    let prefix = gguf.text("general.architecture")?.ok_or_else(|| missing(file, "general.architecture"))?;
    let keys = Keys { gguf, files, prefix };
    let (architecture, family) = keys.family()?;
    let hidden_size = keys.needed("embedding_length")?;
    // Multi-token prediction layers come last, and are read as a draft head.
    let layers = keys.needed("block_count")?.saturating_sub(keys.count("nextn_predict_layers")?.unwrap_or(0));
    crate::parts::count(file, "num_hidden_layers", layers, LAYERS_MAX)?;
    let vocab_size = match keys.count("vocab_size")? {
        Some(size) => size,
        None => gguf.texts("tokenizer.ggml.tokens")?.ok_or_else(|| missing(file, &keys.name("vocab_size")))?.len(),
    };
    let rope = (family.rope != RopeExtent::None).then(|| keys.rope()).transpose()?;
    let stretched = rope.as_ref().map_or(0, Rope::stretched_positions);
    let width = keys.by_layer("feed_forward_length", layers)?.map(|widths| widths[0]);
    let width = width.filter(|&width| width > 0).or(keys.count("expert_feed_forward_length")?);
    let (attention, window) = match family.attention {
        Some(read) => (read(&keys)?, None),
        None => {
            let attention = keys.attention(family.heads, hidden_size, layers)?;
            (attention, keys.count("attention.sliding_window")?.filter(|&window| window > 0))
        }
    };
    let norm = keys.norm(family.norm)?;
    let mlp = Mlp::new(width.map_or_else(|| keys.needed("feed_forward_length"), Ok)?, family.mlp);

    let mut config = ModelConfig {
        name,
        architecture,
        vocab_size,
        norm,
        positions: rope.map_or(Positions::Learned, Positions::Rotary),
        max_positions: keys.needed("context_length")?.max(stretched),
        tie_word_embeddings: gguf.tensor("output.weight").is_none(),
        bos: gguf.token("tokenizer.ggml.bos_token_id")?,
        eos: eos(gguf, family.ends)?,
        ..ModelConfig::dense(hidden_size, layers, attention, mlp)
    };
    config.set_windows(vec![window; layers]);
    gguf_parts::complete(&keys, family, &mut config)?;

    let config = config.validate(file)?;
    gguf_keys::check_model(&keys, &config)?;
    Ok(config)
}

fn missing(file: &Path, key: &str) -> CheckpointError {
    CheckpointError::malformed(file, key, "is missing")
}

/// The keys of one architecture.
pub(crate) struct Keys<'a> {
    pub(crate) gguf: &'a Gguf<'a>,
    /// The bytes of the model's files.
    files: &'a [&'a [u8]],
    prefix: &'a str,
}

impl Keys<'_> {
    pub(crate) fn name(&self, key: &str) -> String {
        format!("{}.{key}", self.prefix)
    }

    pub(crate) fn count(&self, key: &str) -> Result<Option<usize>, CheckpointError> {
        self.gguf.count(&self.name(key))
    }

    pub(crate) fn needed(&self, key: &str) -> Result<usize, CheckpointError> {
        self.count(key)?.ok_or_else(|| missing(self.gguf.file, &self.name(key)))
    }

    pub(crate) fn float(&self, key: &str) -> Result<Option<f64>, CheckpointError> {
        self.gguf.float(&self.name(key))
    }

    pub(crate) fn flag(&self, key: &str) -> Result<Option<bool>, CheckpointError> {
        self.gguf.flag(&self.name(key))
    }

    /// A count for each of `layers` layers, from an array or from one number for all.
    pub(crate) fn by_layer(&self, key: &str, layers: usize) -> Result<Option<Vec<usize>>, CheckpointError> {
        let name = self.name(key);
        if !self.gguf.is_array(&name) {
            return Ok(self.count(key)?.map(|count| vec![count; layers]));
        }
        let listed = self.gguf.integers(&name)?.unwrap_or_default();
        let counts = listed.get(..layers).and_then(|own| own.iter().map(|count| usize::try_from(*count).ok()).collect());
        counts.map(Some).ok_or_else(|| CheckpointError::malformed(self.gguf.file, name, "is not a count for each layer"))
    }

    /// Refuses any count but `allowed`; absent is allowed.
    pub(crate) fn only(&self, key: &str, allowed: usize) -> Result<(), CheckpointError> {
        self.count(key)?.filter(|&found| found != allowed).map_or(Ok(()), |found| Err(self.unsupported(key, found)))
    }

    pub(crate) fn unsupported(&self, key: &str, value: impl ToString) -> CheckpointError {
        CheckpointError::unsupported(self.gguf.file, self.name(key), value)
    }

    /// Where two families share a name, as Llama and Mixtral do, the file's experts decide, or else their own test.
    fn family(&self) -> Result<(Architecture, &'static GgufFamily), CheckpointError> {
        let (file, mut named) = (self.gguf.file, Vec::new());
        for &architecture in Architecture::SUPPORTED {
            match &architecture.family().gguf {
                InGguf::Read(family) if family.name == self.prefix || family.aliases.contains(&self.prefix) => {
                    named.push((architecture, family))
                }
                InGguf::Refused(name) if *name == self.prefix => {
                    let value = format!("{name} (other than as a directory of safetensors)");
                    return Err(CheckpointError::unsupported(file, "general.architecture", value));
                }
                _ => {}
            }
        }
        let has_experts = self.count("expert_count")?.is_some_and(|experts| experts > 0);
        let found = named.into_iter().min_by_key(|(_, family)| (family.experts.is_some() != has_experts, !(family.claims)(self)));
        found.ok_or_else(|| CheckpointError::Architecture { file: file.into(), architecture: self.prefix.into() })
    }

    fn norm(&self, kind: NormKind) -> Result<Norm, CheckpointError> {
        let key = match kind {
            NormKind::Layer => "attention.layer_norm_epsilon",
            NormKind::Rms => "attention.layer_norm_rms_epsilon",
        };
        let eps = self.gguf.float(&self.name(key))?.ok_or_else(|| missing(self.gguf.file, &self.name(key)))?;
        Ok(Norm::new(kind, eps))
    }

    fn attention(&self, kind: Heads, hidden_size: usize, layers: usize) -> Result<Attention, CheckpointError> {
        let heads = self.needed("attention.head_count")?;
        let head_dim = match self.count("attention.key_length")? {
            Some(length) => length,
            None if heads > 0 && hidden_size.is_multiple_of(heads) => hidden_size / heads,
            None => {
                let key = self.name("attention.head_count");
                return Err(CheckpointError::malformed(self.gguf.file, key, "does not divide embedding_length"));
            }
        };
        if let Some(found) = self.count("attention.value_length")?.filter(|&found| found != head_dim) {
            return Err(self.unsupported("attention.value_length", format!("{found} (with heads of {head_dim})")));
        }
        // A layer without attention has none. The shapes of the tensors refuse counts that differ in a way the family does not read.
        let kv_heads = match self.by_layer("attention.head_count_kv", layers)? {
            Some(counts) => counts.into_iter().rfind(|&count| count > 0).unwrap_or(0),
            None => heads,
        };
        let Heads { joined, norms, qkv_bias, output_bias } = kind;
        let kind = AttentionKind::Grouped(Grouped { kv_heads, head_dim, joined, norms });
        Ok(Attention { qkv_bias, output_bias, ..Attention::new(heads, kind) })
    }

    /// As llama.cpp has it: scaling is `linear` where the file does not say, and a factor of 0 or 1 is none.
    fn rope(&self) -> Result<Rope, CheckpointError> {
        let float = |key: &str| self.gguf.float(&self.name(key));
        let theta = float("rope.freq_base")?.unwrap_or(10_000.0);
        let factor = float("rope.scaling.factor")?.or(float("rope.scale_linear")?); // the second is its older name
        let kind = self.name("rope.scaling.type");
        let factors = self.rope_factors("rope_freqs.weight")?;
        let scaling = match (self.gguf.text(&kind)?.unwrap_or("linear"), factor.filter(|&f| f != 0.0 && f != 1.0), factors) {
            ("none", _, None) | ("linear", None, None) => Scaling::Plain,
            ("none", _, Some(factors)) | ("linear", None, Some(factors)) => Scaling::Factors(factors),
            ("linear", Some(factor), None) => Scaling::Linear(factor),
            ("yarn", Some(factor), None) => Scaling::Yarn(self.yarn(factor)?),
            ("yarn", None, None) if factor.is_some() => Scaling::Plain,
            ("yarn", None, None) => {
                return Err(CheckpointError::malformed(self.gguf.file, self.name("rope.scaling.factor"), "is missing for yarn"));
            }
            (other, ..) => return Err(CheckpointError::unsupported(self.gguf.file, kind, other)),
        };
        Ok(Rope { theta, scaling })
    }

    /// The converter copies `attention_factor` to `yarn_attn_factor`; llama.cpp multiplies the result by `attn_factor`.
    fn yarn(&self, factor: f64) -> Result<Yarn, CheckpointError> {
        let name = |key: &str| self.name(&format!("rope.scaling.{key}"));
        let float = |key: &str| self.gguf.float(&name(key));
        if let Some(found) = float("yarn_ext_factor")?.filter(|&found| found != 1.0) {
            return Err(CheckpointError::unsupported(self.gguf.file, name("yarn_ext_factor"), found));
        }
        let original_max = self.count("rope.scaling.original_context_length")?.map_or_else(|| self.needed("context_length"), Ok)?;
        let scale = float("yarn_attn_factor")?.unwrap_or(Yarn::sharpening(factor, 1.0));
        Ok(Yarn {
            factor,
            fast: float("yarn_beta_fast")?.unwrap_or(32.0),
            slow: float("yarn_beta_slow")?.unwrap_or(1.0),
            original_max: original_max as f64,
            turn_scale: scale * float("attn_factor")?.unwrap_or(1.0),
        })
    }

    /// What the rotary frequencies are divided by, if the file has that tensor.
    pub(crate) fn rope_factors(&self, tensor: &str) -> Result<Option<Vec<f32>>, CheckpointError> {
        let Some(info) = self.gguf.tensor(tensor) else { return Ok(None) };
        if info.dtype != GgmlType::F32 || info.shape.len() != 1 || info.shape[0] > crate::HEAD_DIM_MAX {
            return Err(CheckpointError::malformed(self.gguf.file, format!("tensor {tensor}"), "is not a short row of F32"));
        }
        let raw = self.files[info.file][info.range.clone()].to_vec().into();
        let factors = TensorView { dtype: GgmlType::F32, shape: info.shape.clone(), bytes: raw }.to_f32();
        Ok(Some(factors.into_iter().map(|factor| if factor >= STILL_DIVISOR_MIN { f32::INFINITY } else { factor }).collect()))
    }
}

fn eos(gguf: &Gguf<'_>, ends: &[&str]) -> Result<Vec<u32>, CheckpointError> {
    let mut eos = Vec::new();
    for key in ["eos_token_id", "eot_token_id", "eom_token_id"] {
        eos.extend(gguf.token(&format!("tokenizer.ggml.{key}"))?);
    }
    // Ollama's converter lists them.
    eos.extend(gguf.integers("tokenizer.ggml.eos_token_ids")?.into_iter().flatten().filter_map(|id| u32::try_from(id).ok()));
    let tokens = gguf.texts("tokenizer.ggml.tokens")?.unwrap_or_default();
    let kinds = gguf_text::token_kinds(gguf, &tokens)?;
    let ends = tokens.iter().zip(kinds).enumerate().filter(|(_, (t, kind))| *kind == TOKEN_CONTROL && ends.contains(t));
    eos.extend(ends.map(|(id, _)| id as u32));
    eos.sort_unstable();
    eos.dedup();
    Ok(eos)
}

/// Fills the table of weights, whose files are the model's in their order. A bias or a scale that the description does not have
/// means that the model is something else.
pub(crate) fn fill(gguf: &Gguf<'_>, config: &ModelConfig, weights: &mut Weights) -> Result<(), CheckpointError> {
    let InGguf::Read(family) = &config.architecture.family().gguf else { unreachable!("`config` was read from this file") };
    let spec = ModelSpec::new(config);
    let described: BTreeSet<&String> = spec.weights().into_iter().map(|weight| &weight.name).collect();
    for info in &gguf.tensors {
        let layer = info.name.strip_prefix("blk.").and_then(|rest| rest.split('.').next()?.parse::<usize>().ok());
        let unused_layer = layer.is_some_and(|layer| layer >= config.layers.len());
        let kind = info.name.rsplit('.').next().filter(|kind| matches!(*kind, "bias" | "scale") && !unused_layer);
        for (name, slot) in names::in_gguf(config, family, &info.name, slot(info)) {
            if let Some(kind) = kind.filter(|_| !described.contains(&name)) {
                return Err(CheckpointError::unsupported(gguf.file, format!("tensor {}", info.name), format!("a {kind}")));
            }
            weights.insert(gguf.file, name, slot)?;
        }
    }
    Ok(())
}

/// Where a tensor lies, before its name says anything about its order.
pub(crate) fn slot(info: &Info) -> Slot {
    let Info { file, range, dtype, shape, .. } = info;
    Slot { file: *file, range: range.clone(), dtype: Ok(*dtype), shape: shape.clone(), order: Order::Canonical, quantized: None }
}
