//! AutoRound's `quantization_config`. Its 4-bit weights are stored as GPTQ's or AWQ's, whichever `packing_format` names.
//!
//! Formats: auto-round 0.16, `inference/backend.py`. Choice of modules: its `get_layer_config`, and vLLM's `INCConfigParser`.

use std::collections::BTreeMap;

use serde_json::Value;
use tokenizers::utils::SysRegex;

use super::Code;
use super::method::{Format, Kind, Method, absent, four_bits, group, one_of, refuse};
use crate::json_file::JsonFile;
use crate::spec::Weight;
use crate::{CheckpointError, ModelConfig, names};

type Result<T> = std::result::Result<T, CheckpointError>;
/// `None` for whole rows.
type Block = Option<[usize; 2]>;

/// transformers' default.
const GROUP_SIZE: usize = 128;
/// Weights and activations of so many bits are not quantised.
const PLAIN_BITS_MIN: usize = 16;
/// The values of `backend` that choose only a kernel for GPTQ. Early releases named the packing there.
const GPTQ_BACKENDS: &[&str] = &["auto", "gptq", "gptq:marlin", "marlin"];
/// A key of `extra_config` with one of these is a regular expression.
const PATTERN_CHARACTERS: &str = r"*+?^$()[]{}|\";
/// What stands for `model.` in the names of a model with a vision tower.
const TEXT_PREFIXES: [&str; 3] = ["model.", "model.language_model.", "language_model.model."];

/// Which modules the config says are quantised, and how.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    default: Format,
    /// How the names of the quantised blocks begin. Empty for all layers.
    blocks: Vec<String>,
    /// `extra_config`, in its order: a name or a pattern, and `None` for 16 bits.
    exceptions: Vec<(String, Option<Format>)>,
}

pub(super) fn read(json: &JsonFile) -> Result<Method> {
    let kind = packing(json)?;
    absent(json, "spinquant_config")?;
    let block = scheme(json, Some([1, GROUP_SIZE]))?;
    let mut method = Method::new(kind, Code::Int4, block);
    // Every packing stores zero points, also the 8 of symmetric weights.
    method.asymmetric = kind == Kind::Awq || !json.flag("sym", true)?;
    method.act_order = json.is_true("desc_act")?;
    let mut exceptions = Vec::new();
    if let Some(extra) = json.object("extra_config")? {
        for name in extra.fields() {
            let Some(own) = extra.object(name)? else { continue };
            if own.count("bits")?.is_some_and(|bits| bits >= PLAIN_BITS_MIN) {
                exceptions.push((name.to_owned(), None));
                continue;
            }
            let own_block = scheme(&own, block)?;
            method.blocks.extend(own_block.filter(|own| !method.blocks.contains(own)));
            exceptions.push((name.to_owned(), Some(Format::new(Code::Int4, own_block))));
        }
    }
    method.selection = Some(Selection { default: Format::new(Code::Int4, block), blocks: block_names(json), exceptions });
    Ok(method)
}

fn packing(json: &JsonFile) -> Result<Kind> {
    match json.text("packing_format")? {
        None => one_of(json, "backend", GPTQ_BACKENDS).map(|()| Kind::Gptq { zero_offset: 1 }),
        Some("auto_round:auto_gptq" | "auto_round:gptq" | "auto") => Ok(Kind::Gptq { zero_offset: 1 }),
        Some("auto_round" | "auto_round:gptqmodel") => Ok(Kind::Gptq { zero_offset: 0 }),
        Some("auto_round:auto_awq" | "auto_round:awq") => Ok(Kind::Awq),
        Some(other) => refuse(json, "packing_format", other),
    }
}

/// Checks the settings of the whole model or of one module. Returns their block, which is `inherited` unless they name one.
fn scheme(json: &JsonFile, inherited: Block) -> Result<Block> {
    one_of(json, "data_type", &["int", "int_sym", "int_asym"])?;
    four_bits(json, "bits")?;
    // With quantised activations the weights are packed in another way.
    if let Some(bits) = json.count("act_bits")?.filter(|bits| *bits < PLAIN_BITS_MIN) {
        return refuse(json, "act_bits", bits);
    }
    ["super_bits", "rotation_config"].into_iter().try_for_each(|field| absent(json, field))?;
    if json.get("group_size").is_some() { group(json) } else { Ok(inherited) }
}

/// They are a string with commas, a list, or a list of lists.
fn block_names(json: &JsonFile) -> Vec<String> {
    fn flattened(value: &Value) -> Vec<String> {
        match value {
            Value::String(names) => names.split(',').map(|name| name.trim().to_owned()).collect(),
            Value::Array(values) => values.iter().flat_map(flattened).collect(),
            _ => Vec::new(),
        }
    }
    json.get("block_name_to_quantize").or(json.get("to_quant_block_names")).map(flattened).unwrap_or_default()
}

impl Selection {
    /// The format of each of `weights` that is quantised. A module's own entry comes first, then the first pattern that it matches.
    pub(super) fn formats(&self, config: &ModelConfig, weights: &[&Weight]) -> BTreeMap<String, Format> {
        let (mut named, mut patterns) = (BTreeMap::new(), Vec::new());
        for (key, format) in &self.exceptions {
            if key.contains(|character| PATTERN_CHARACTERS.contains(character)) {
                // vLLM skips a pattern that does not compile too.
                patterns.extend(SysRegex::new(key).ok().map(|pattern| (pattern, *format)));
            } else {
                named.insert(names::module(config, key), *format);
            }
        }
        let mut blocks: Vec<String> = self.blocks.iter().map(|name| names::module(config, name)).collect();
        // A family may call its layers by a name that is known only for whole modules.
        if !weights.iter().any(|weight| blocks.iter().any(|block| weight.name.starts_with(block))) {
            blocks = vec!["model.layers".into()];
        }
        let format = |module: &str| {
            let is_in_block = blocks.iter().any(|block| module.starts_with(block)) && module.contains("_proj");
            let mut enclosing = std::iter::successors(Some(module), |name| Some(name.rsplit_once('.')?.0));
            match named.get(module) {
                Some(own) => *own,
                None if !is_in_block => None,
                None => enclosing
                    .find_map(|name| named.get(name).copied())
                    .or_else(|| patterns.iter().find(|(pattern, _)| is_match(pattern, module)).map(|(_, format)| *format))
                    .unwrap_or(Some(self.default)),
            }
        };
        weights.iter().filter_map(|weight| Some((weight.name.clone(), format(weight.name.strip_suffix(".weight")?)?))).collect()
    }
}

/// Patterns are written for the names in the files.
fn is_match(pattern: &SysRegex, module: &str) -> bool {
    let rest = module.strip_prefix("model.").unwrap_or(module);
    TEXT_PREFIXES.iter().any(|prefix| pattern.find_iter(&format!("{prefix}{rest}")).next().is_some())
}
