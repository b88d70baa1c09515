//! What an operator sets for the fields that a request leaves out, in place of the model's own defaults.

use std::path::Path;

use serde_json::{Map, Value};

use crate::json_file::JsonFile;
use crate::overrides::CONFIG_BYTES_MAX;
use crate::vision::Processor;
use crate::{Checkpoint, GenerationDefaults};

/// The defaults beside [`Checkpoint::generation`]. They are no part of the fingerprint.
#[derive(Clone, Debug, Default)]
pub struct RequestDefaults {
    /// Variables of the chat template.
    pub template_kwargs: Map<String, Value>,
    /// How images are resized.
    pub processor: Option<Processor>,
    /// The most tokens of an answer, whatever the request asks for.
    pub new_tokens_max: Option<u32>,
    /// Sampled tokens are scored after penalties, temperature and filters.
    pub processed_logprobs: bool,
    /// Whether an infill prompt has the suffix before the prefix; `None` for the order that the model was trained on.
    pub suffix_first: Option<bool>,
}

impl Checkpoint {
    /// Drops the model's sampling defaults. Its end tokens stay.
    pub fn clear_generation(&mut self) {
        self.generation = GenerationDefaults::default();
        self.generation_overrides = None;
    }

    /// The sampling defaults of other weights, given as by [`GenerationDefaults::to_json`], under the operator's settings.
    /// `None` if [`Self::generation`] holds for them too.
    pub fn generation_of(&self, json: &str) -> Option<GenerationDefaults> {
        let mut fields: Map<String, Value> = serde_json::from_str(json).ok()?;
        fields.extend(self.generation_overrides.clone()?);
        Some(GenerationDefaults::of_fields(|field| fields.get(field)))
    }

    /// Takes the sampling defaults from the `generation_config.json` in another directory.
    ///
    /// # Errors
    /// The file is missing or malformed, or names other end tokens, which the fingerprint covers.
    pub fn replace_generation(&mut self, directory: &Path) -> Result<(), String> {
        let path = directory.join("generation_config.json");
        let file = JsonFile::open(path.clone(), CONFIG_BYTES_MAX).map_err(|error| error.to_string())?;
        let file = file.ok_or_else(|| format!("expected `auto`, `vllm` or a directory, and {} does not exist", path.display()))?;
        let ends = file.tokens("eos_token_id").map_err(|error| error.to_string())?.unwrap_or_default();
        if let Some(token) = ends.iter().find(|token| !self.config.eos.contains(token)) {
            return Err(format!("{}: eos_token_id {token} is not one of the model's end tokens", path.display()));
        }
        self.generation = GenerationDefaults::of_directory(directory).map_err(|error| error.to_string())?;
        self.request_defaults.new_tokens_max = self.generation.max_new_tokens;
        self.generation_overrides = None;
        Ok(())
    }

    /// Sets some sampling defaults, or with `null` drops them. As in vLLM, `max_new_tokens` is then also a limit.
    ///
    /// # Errors
    /// Names a field that is unknown, or whose value no request could have.
    pub fn override_generation(&mut self, fields: &Map<String, Value>) -> Result<(), String> {
        if let Some(overrides) = &mut self.generation_overrides {
            overrides.extend(fields.clone());
        }
        let own = &mut self.generation;
        for (field, value) in fields {
            let number = |least: f64, most: f64| {
                let number = value.as_f64().filter(|number| (least..=most).contains(number));
                (number.is_some() || value.is_null()).then_some(number).ok_or(format!("{field} must be from {least} to {most}"))
            };
            let whole = |least: f64, most: f64| match number(least, most)? {
                Some(number) if number.fract() != 0.0 => Err(format!("{field} must be an integer")),
                number => Ok(number),
            };
            match field.as_str() {
                "temperature" => own.temperature = number(0.0, 2.0)?,
                "top_p" => own.top_p = number(0.0, 1.0)?,
                "min_p" => own.min_p = number(0.0, 1.0)?,
                "repetition_penalty" => own.repetition_penalty = number(0.001, 1000.0)?,
                "presence_penalty" => own.presence_penalty = number(-2.0, 2.0)?,
                "frequency_penalty" => own.frequency_penalty = number(-2.0, 2.0)?,
                "top_k" => own.top_k = whole(-1.0, 1e6)?.map(|count| count as i64),
                "max_new_tokens" => {
                    own.max_new_tokens = whole(1.0, u32::MAX.into())?.map(|count| count as u32);
                    self.request_defaults.new_tokens_max = own.max_new_tokens;
                }
                "do_sample" if value == true => {}
                _ => {
                    let known = "temperature, top_p, top_k, min_p, max_new_tokens and the three penalties";
                    return Err(format!("{field} is not supported; the fields are {known}"));
                }
            }
        }
        Ok(())
    }
}
