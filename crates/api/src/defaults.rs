//! vLLM's flags for what a request leaves out. They apply to every model of a coordinator.

use std::path::Path;

use millrace_checkpoint::Checkpoint;
use serde_json::Value;

use crate::fields::Object;

/// The flags, for `#[command(flatten)]`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct DefaultArgs {
    /// Seed of the requests that name none: after each start, the same requests in the same order get the same output [default: random]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Let no request reuse the KV of another
    #[arg(long)]
    pub no_enable_prefix_caching: bool,
    /// Report sampled tokens' log probabilities before or after penalties, temperature, top-k and top-p [default: raw_logprobs]
    #[arg(long, value_name = "MODE", value_parser = ["raw_logprobs", "processed_logprobs"])]
    logprobs_mode: Option<String>,
    /// Where sampling defaults come from: `auto` (the model), `vllm` (none), or a directory with a generation_config.json [default: auto]
    #[arg(long, value_name = "auto|vllm|DIR")]
    generation_config: Option<String>,
    /// Sampling defaults that replace those, such as {"temperature": 0.5}; max_new_tokens also limits every output
    #[arg(long, value_name = "JSON", value_parser = parse_object)]
    override_generation_config: Option<Object>,
    /// Chat template variables for requests that do not set them, such as {"enable_thinking": false}
    #[arg(long, value_name = "JSON", value_parser = parse_object)]
    default_chat_template_kwargs: Option<Object>,
    /// Image processor arguments for requests that do not set them, such as {"max_pixels": 1003520}
    #[arg(long, value_name = "JSON", value_parser = parse_object)]
    mm_processor_kwargs: Option<Object>,
    /// Put a completion's `suffix` before its prompt when filling in the middle [default: for Codestral and Mellum]
    #[arg(long)]
    spm_infill: bool,
    /// Put a completion's prompt before its `suffix`, also for Mellum
    #[arg(long, overrides_with = "spm_infill")]
    no_spm_infill: bool,
}

impl DefaultArgs {
    /// Gives a model these defaults. Returns a note if one has no effect on it.
    ///
    /// # Errors
    /// Names the flag, and what the model does not allow.
    pub fn apply(&self, model: &mut Checkpoint) -> Result<Option<&'static str>, String> {
        match self.generation_config.as_deref() {
            None | Some("auto") => {}
            Some("vllm") => model.clear_generation(),
            Some(dir) => model.replace_generation(Path::new(dir)).map_err(|reason| format!("--generation-config: {reason}"))?,
        }
        if let Some(fields) = &self.override_generation_config {
            model.override_generation(fields).map_err(|reason| format!("--override-generation-config: {reason}"))?;
        }
        model.request_defaults.template_kwargs = self.default_chat_template_kwargs.clone().unwrap_or_default();
        model.request_defaults.processed_logprobs = self.logprobs_mode.as_deref() == Some("processed_logprobs");
        model.request_defaults.suffix_first = if self.no_spm_infill { Some(false) } else { self.spm_infill.then_some(true) };
        let Some(arguments) = &self.mm_processor_kwargs else { return Ok(None) };
        let Ok(Some(vision)) = model.vision() else {
            return Ok(Some("--mm-processor-kwargs is ignored: the model takes no images"));
        };
        let processor = vision.processor.with(arguments).map_err(|reason| format!("--mm-processor-kwargs: {reason}"))?;
        model.request_defaults.processor = Some(processor);
        Ok(None)
    }

    /// The flags that give another program the same defaults.
    pub fn flags(&self) -> impl Iterator<Item = String> + use<> {
        let json = |name: &str, object: &Option<Object>| object.clone().map(|object| format!("--{name}={}", Value::Object(object)));
        let flags = [
            self.seed.map(|seed| format!("--seed={seed}")),
            self.logprobs_mode.as_ref().map(|mode| format!("--logprobs-mode={mode}")),
            self.no_enable_prefix_caching.then(|| "--no-enable-prefix-caching".into()),
            self.generation_config.as_ref().map(|source| format!("--generation-config={source}")),
            json("override-generation-config", &self.override_generation_config),
            json("default-chat-template-kwargs", &self.default_chat_template_kwargs),
            json("mm-processor-kwargs", &self.mm_processor_kwargs),
            self.spm_infill.then(|| "--spm-infill".into()),
            self.no_spm_infill.then(|| "--no-spm-infill".into()),
        ];
        flags.into_iter().flatten()
    }
}

fn parse_object(text: &str) -> Result<Object, String> {
    serde_json::from_str(text).map_err(|error| format!("expected a JSON object: {error}"))
}
