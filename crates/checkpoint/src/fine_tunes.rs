//! What trainers leave in a model's files: prefixes of tensor names, adapters beside the weights, and an adapter's own chat format.

use std::path::Path;

use millrace_types::message::Adapter;

use crate::hub::{Hub, ModelId, Requirements, snapshot_of};
use crate::{Checkpoint, CheckpointError, directory_text, lora};

/// The wrappers of torch.compile, FSDP and activation checkpointing, which may be around any module.
const WRAPPERS: [&str; 3] = ["_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"];

impl Checkpoint {
    /// A warning if an adapter that has been opened was saved with another chat template or end token than this model has.
    pub fn unapplied_text_of(&self, adapter: &Adapter) -> Option<String> {
        let text = self.text.as_ref()?;
        let directory = match ModelId::of_missing_path(Path::new(&adapter.source)) {
            Some(id) => Hub::from_env().cached_adapter(&id)?,
            None => (&adapter.source).into(),
        };
        let (template, eos) = directory_text::chat_format(&directory).ok()?;

        let mut differences = Vec::new();
        if template.is_some_and(|template| !text.has_chat_template(&template)) {
            differences.push("chat template (give it to the model with --chat-template)");
        }
        if eos.is_some_and(|eos| text.token_id(&eos).is_none_or(|id| !self.chat_end_tokens().contains(&id))) {
            differences.push("eos_token (send it in `stop`)");
        }
        let name = &adapter.name;
        (!differences.is_empty()).then(|| format!("LoRA adapter {name:?} is served without its own {}", differences.join(" and ")))
    }
}

impl Requirements {
    /// Refuses a model whose directory also holds a LoRA adapter, until a flag says what to do with that adapter. The files do not say
    /// whether the weights include it, so either guess could give wrong answers.
    pub fn check_bundled_adapter(&self, model: &Checkpoint) -> Result<(), CheckpointError> {
        let directory = model.path();
        let is_served = self.adapters.iter().any(|adapter| names_directory(&adapter.path, directory));
        if self.ignores_bundled_adapter || is_served || !directory.join(lora::CONFIG).exists() {
            return Ok(());
        }
        let source = snapshot_of(directory).map_or_else(|| directory.display().to_string(), |(repository, _)| repository);
        let reason = format!(
            "the directory holds both weights and a LoRA adapter; to apply the adapter, add --lora-modules NAME={source} and request \
             the model NAME; to serve the weights alone, as when the adapter is merged into them, add --ignore-bundled-adapter"
        );
        Err(CheckpointError::malformed(directory, lora::CONFIG, reason))
    }
}

/// Whether an adapter's path or Hugging Face id stands for `directory`.
fn names_directory(source: &str, directory: &Path) -> bool {
    let source = Path::new(source);
    match ModelId::of_missing_path(source) {
        Some(id) => snapshot_of(directory).is_some_and(|(repository, _)| repository == id.repository),
        None => matches!((source.canonicalize(), directory.canonicalize()), (Ok(source), Ok(directory)) if source == directory),
    }
}

/// A tensor's name without what a trainer's wrappers have added to it.
pub(crate) fn unwrapped(name: &str) -> String {
    let mut parts: Vec<&str> =
        name.split('.').filter(|part| !WRAPPERS.contains(part)).skip_while(|part| *part == "module").collect();
    parts.dedup_by(|a, b| a == b && *a == "language_model");
    parts.join(".")
}

/// Why the tensor `wanted` is missing, if one of `names` is that name with more parts.
pub(crate) fn explain_missing_tensor<'a>(wanted: &str, names: impl Iterator<Item = &'a str>) -> Option<String> {
    let numbers = |name: &str| name.split('.').filter(|part| part.parse::<u32>().is_ok()).count();
    let has_all_parts = |name: &&str| {
        let mut parts = name.split('.');
        wanted.trim_start_matches("model.").split('.').all(|part| parts.any(|own| own == part)) && numbers(name) == numbers(wanted)
    };
    let nearest = names.filter(has_all_parts).min_by_key(|name| (name.contains(".lora_"), name.len()))?;
    let advice = match nearest.contains("base_layer") || nearest.starts_with("base_model.") {
        true => "merge the adapter with PEFT's merge_and_unload(), or save it alone and use --lora-modules",
        false => "save the model without its trainer's wrapper",
    };
    Some(format!("tensor {wanted} is missing, and the nearest name is {nearest}; {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrappers_leave_a_name() {
        for name in ["_orig_mod.model.norm.weight", "_orig_mod.module.model.norm.weight", "model._fsdp_wrapped_module.norm.weight"]
        {
            assert_eq!(unwrapped(name), "model.norm.weight");
        }
        assert_eq!(unwrapped("model.language_model.language_model.language_model.norm.weight"), "model.language_model.norm.weight");
        assert_eq!(unwrapped("model.layers.1.1.module.weight"), "model.layers.1.1.module.weight");
    }

    #[test]
    fn a_missing_tensor_is_explained_by_its_nearest_name() {
        let names = [
            "model.layers.0.q.lora_A.weight",
            "model.layers.0.q.base_layer.weight",
            "policy.lm_head.weight",
            "model.layers.0.norm.weight",
        ];
        let explain = |wanted| explain_missing_tensor(wanted, names.into_iter());
        assert!(explain("model.layers.0.q.weight").unwrap().contains("q.base_layer.weight; merge the adapter"));
        assert!(explain("lm_head.weight").unwrap().contains("policy.lm_head.weight"));
        assert_eq!([explain("model.norm.weight"), explain("model.layers.1.q.weight")], [None, None]);
    }
}
