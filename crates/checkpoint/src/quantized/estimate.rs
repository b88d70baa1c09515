//! Estimates from a bare config which weights are quantised, and how.

use std::collections::{BTreeMap, HashSet};

use tokenizers::utils::SysRegex;

use super::Formats;
use super::method::{Format, Kind, Method};
use crate::spec::{Shard, Weight};
use crate::{ModelConfig, ModelSpec, names};

const EXPERTS: &str = ".experts.";

/// The last routed expert of a layer stands for the others. A GPU stacks them, so they have one format.
pub(super) fn formats(config: &ModelConfig, spec: &ModelSpec, method: &Method) -> Formats {
    let weights = spec.weights();
    let samples: BTreeMap<_, &Weight> = weights.iter().map(|weight| (around_expert(&weight.name), *weight)).collect();

    let modules = Modules::new(config, method);
    let taken: Vec<&Weight> = samples.values().copied().filter(|weight| !modules.ignores(weight)).collect();
    let sampled = match &method.selection {
        Some(selection) => selection.formats(config, &taken),
        None => taken.iter().filter_map(|weight| Some((weight.name.clone(), modules.format(weight)?))).collect(),
    };

    let format = |weight: &Weight| sampled.get(&samples[&around_expert(&weight.name)].name).copied();
    weights.iter().filter_map(|weight| Some((weight.name.clone(), format(weight)?))).collect()
}

/// What a config says about single modules, under their canonical names.
struct Modules<'a> {
    method: &'a Method,
    ignored_names: HashSet<String>,
    ignored_patterns: Vec<SysRegex>,
    /// The routed experts of a layer have one entry.
    named: BTreeMap<String, Format>,
    patterns: Vec<(SysRegex, Format)>,
}

impl<'a> Modules<'a> {
    /// An entry is a regular expression after `re:`. Otherwise it names a module; to be ignored, a part of the name in which `*` stands
    /// for anything is enough.
    fn new(config: &ModelConfig, method: &'a Method) -> Self {
        let canonical = |entry: &str| names::module(config, entry).replace("language_model.", "");
        let regex = |entry: &str| SysRegex::new(&format!("^(?:{})", entry.strip_prefix("re:")?)).ok();
        let glob = |entry: &str| {
            let part = canonical(entry).replace('.', r"\.").replace('*', ".*");
            SysRegex::new(&format!(r"(^|\.){part}(\.|$)")).ok()
        };
        let is_name = |entry: &&String| entry.chars().all(|letter| letter.is_alphanumeric() || "._".contains(letter));
        let (plain, patterns): (Vec<_>, Vec<_>) = method.ignored.iter().partition(is_name);

        let targets = || method.targets.iter();
        Self {
            method,
            ignored_names: plain.into_iter().map(|entry| canonical(entry)).collect(),
            ignored_patterns: patterns.into_iter().filter_map(|entry| regex(entry).or_else(|| glob(entry))).collect(),
            named: targets().map(|(name, format)| (around_expert(&names::module(config, name)).0.into(), *format)).collect(),
            patterns: targets().filter_map(|(entry, format)| Some((regex(entry)?, *format))).collect(),
        }
    }

    fn ignores(&self, weight: &Weight) -> bool {
        let module = weight.name.trim_end_matches(".weight");
        let words: Vec<&str> = module.split('.').collect();
        let is_named =
            (1..=words.len()).flat_map(|len| words.windows(len)).any(|part| self.ignored_names.contains(&part.join(".")));
        is_named || self.ignored_patterns.iter().any(|pattern| is_match(pattern, module))
    }

    /// Unless the config lists their targets, quantisers take the projections of the layers.
    fn format(&self, weight: &Weight) -> Option<Format> {
        let Self { method, named, patterns, .. } = self;
        let module = weight.name.trim_end_matches(".weight");
        if let Some(own) = named.get(around_expert(module).0) {
            return Some(*own);
        }

        let is_taken = module.contains(if method.kind == Kind::Mxfp4 { EXPERTS } else { "_proj" });
        if method.targets_only || !is_taken {
            return method.converted.iter().any(|end| module.ends_with(end)).then(|| Format::new(method.code, None));
        }

        let matched = patterns.iter().find(|(pattern, _)| is_match(pattern, module)).map(|(_, format)| *format);
        let of_experts = method.experts.filter(|_| matches!(weight.shard, Shard::Expert(_)));
        let widest = Format::new(method.code, method.blocks.iter().copied().max_by_key(|[_, columns]| *columns));
        Some(matched.or(of_experts).or(named.get("Linear").copied()).unwrap_or(widest))
    }
}

fn is_match(pattern: &SysRegex, module: &str) -> bool {
    pattern.find_iter(module).next().is_some()
}

/// Splits the name of a routed expert's part into the module of all experts and what follows the index. Other names stay whole.
fn around_expert(name: &str) -> (&str, &str) {
    let Some(start) = name.find(EXPERTS) else { return (name, "") };
    let end = start + EXPERTS.len();
    (&name[..end - 1], name[end..].trim_start_matches(|letter: char| letter.is_ascii_digit()))
}
