//! The sampling defaults that come with a model: `generation_config.json`, or a GGUF file's `general.sampling.*` keys.
//!
//! The fields are those of vLLM's `ModelConfig.get_diff_sampling_param`; as there, `do_sample` has no effect. A value that a request could
//! not have is dropped, so that it does not keep the model from loading. Defaults are no part of the fingerprint.

use crate::CheckpointError;
use crate::gguf::Gguf;
use crate::json_file::JsonFile;
use serde_json::{Value, json};
use std::path::Path;

/// Largest generation_config.json.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Fields of generation_config.json that change transformers' output and are not applied, with the number that turns each off.
const UNSUPPORTED: [(&str, f64); 11] = [
    ("num_beams", 1.0),
    ("typical_p", 1.0),
    ("epsilon_cutoff", 0.0),
    ("eta_cutoff", 0.0),
    ("no_repeat_ngram_size", 0.0),
    ("min_new_tokens", 0.0),
    ("suppress_tokens", 0.0),
    ("begin_suppress_tokens", 0.0),
    ("bad_words_ids", 0.0),
    ("sequence_bias", 0.0),
    ("stop_strings", 0.0),
];

/// What a request gets for the sampling fields that it leaves out. `None` where the model has no valid value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerationDefaults {
    /// At least 0.
    pub temperature: Option<f64>,
    /// Above 0 and at most 1.
    pub top_p: Option<f64>,
    /// From 0 to 1.
    pub min_p: Option<f64>,
    /// Above 0.
    pub repetition_penalty: Option<f64>,
    /// At least -1; 0 and -1 mean all tokens.
    pub top_k: Option<i64>,
    /// At least 1.
    pub max_new_tokens: Option<u32>,
    /// The settings that ask for a kind of sampling that is not applied, for a warning.
    pub unsupported: Vec<String>,
    /// From -2 to 2.
    pub presence_penalty: Option<f64>,
    /// From -2 to 2.
    pub frequency_penalty: Option<f64>,
}

impl GenerationDefaults {
    pub(crate) fn of_directory(directory: &Path) -> Result<Self, CheckpointError> {
        let Some(json) = JsonFile::open(directory.join("generation_config.json"), FILE_BYTES_MAX)? else {
            return Ok(Self::default());
        };
        Ok(Self::of_fields(|field| json.get(field)))
    }

    /// The fields that have a value, as in `generation_config.json`.
    #[must_use]
    pub fn to_json(&self) -> String {
        let mut fields = json!({
            "temperature": self.temperature, "top_p": self.top_p, "min_p": self.min_p, "top_k": self.top_k,
            "repetition_penalty": self.repetition_penalty, "presence_penalty": self.presence_penalty,
            "frequency_penalty": self.frequency_penalty, "max_new_tokens": self.max_new_tokens,
        });
        fields.as_object_mut().expect("it is an object").retain(|_, value| !value.is_null());
        fields.to_string()
    }

    pub(crate) fn of_fields<'a>(get: impl Fn(&str) -> Option<&'a Value>) -> Self {
        let number = |field: &str| get(field).and_then(Value::as_f64);
        let is_on = |&(field, off): &(&str, f64)| {
            get(field).is_some_and(|value| value.as_f64() != Some(off) && !value.as_array().is_some_and(Vec::is_empty))
        };
        let whole = |field: &str| number(field).filter(|x| x.fract() == 0.0).map(|x| x as i64);
        let found = Self {
            temperature: number("temperature"),
            top_p: number("top_p"),
            min_p: number("min_p"),
            repetition_penalty: number("repetition_penalty"),
            top_k: whole("top_k"),
            max_new_tokens: whole("max_new_tokens").and_then(|count| count.try_into().ok()),
            unsupported: UNSUPPORTED.into_iter().filter(is_on).map(|(field, _)| field.into()).collect(),
            presence_penalty: number("presence_penalty"),
            frequency_penalty: number("frequency_penalty"),
        };
        found.valid()
    }

    pub(crate) fn of_gguf(gguf: &Gguf<'_>) -> Self {
        let unsupported = ["general.sampling.mirostat", "general.sampling.xtc_probability", "tokenizer.ggml.suppress_tokens"];
        let number = |key: &str| gguf.float(&format!("general.sampling.{key}")).ok().flatten();
        let found = Self {
            temperature: number("temp"),
            top_p: number("top_p"),
            min_p: number("min_p"),
            repetition_penalty: number("penalty_repeat"),
            top_k: gguf.count("general.sampling.top_k").ok().flatten().and_then(|count| count.try_into().ok()),
            unsupported: unsupported.into_iter().filter(|key| !gguf.is_off(key)).map(str::to_owned).collect(),
            ..Self::default()
        };
        found.valid()
    }

    fn valid(self) -> Self {
        let largest = f64::from(f32::MAX);
        Self {
            temperature: self.temperature.filter(|x| (0.0..=largest).contains(x)),
            top_p: self.top_p.filter(|&x| x > 0.0 && x <= 1.0),
            min_p: self.min_p.filter(|x| (0.0..=1.0).contains(x)),
            repetition_penalty: self.repetition_penalty.filter(|&x| x > 0.0 && x <= largest),
            top_k: self.top_k.filter(|&k| k >= -1),
            max_new_tokens: self.max_new_tokens.filter(|&count| count > 0),
            unsupported: self.unsupported,
            presence_penalty: self.presence_penalty.filter(|x| (-2.0..=2.0).contains(x)),
            frequency_penalty: self.frequency_penalty.filter(|x| (-2.0..=2.0).contains(x)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> GenerationDefaults {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("generation_config.json"), json).unwrap();
        GenerationDefaults::of_directory(directory.path()).unwrap()
    }

    #[test]
    fn valid_values_are_read_and_others_dropped() {
        let all = r#"{"temperature": 0.6, "top_p": 1, "min_p": 0, "repetition_penalty": 1.05, "top_k": 20.0, "max_new_tokens": 9}"#;
        let want = GenerationDefaults {
            temperature: Some(0.6),
            top_p: Some(1.0),
            min_p: Some(0.0),
            repetition_penalty: Some(1.05),
            top_k: Some(20),
            max_new_tokens: Some(9),
            ..GenerationDefaults::default()
        };
        assert_eq!(read(all), want);
        let bad = r#"{"temperature": -1, "top_p": 0, "min_p": "a", "repetition_penalty": 0, "top_k": 1.5, "max_new_tokens": -4}"#;
        assert_eq!(read(bad), GenerationDefaults::default());
        let others = r#"{"num_beams": 4, "typical_p": 1.0, "suppress_tokens": [7], "bad_words_ids": []}"#;
        assert_eq!(read(others).unsupported, ["num_beams", "suppress_tokens"]);
    }
}
