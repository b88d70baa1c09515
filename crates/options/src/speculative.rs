//! `--speculative-config`, with vLLM's keys. `crate::flags` has already dropped those that only tune vLLM's internals.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use millrace_types::speculate::DraftPolicy;
use serde_json::{Map, Value};

use crate::{DRAFT_TOKENS_MAX, EngineFlags};

/// The default of `--speculative-tokens`.
pub(crate) const DRAFT_TOKENS: u8 = DRAFT_TOKENS_MAX as u8;
/// vLLM's default of `prompt_lookup_min` and `prompt_lookup_max`.
const NGRAM_TOKENS: usize = 5;
const KEYS: [&str; 6] = ["method", "model", "revision", "num_speculative_tokens", "prompt_lookup_min", "prompt_lookup_max"];

/// What drafts tokens.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SpeculativeMethod {
    /// The checkpoint's own MTP head, if it has one.
    #[default]
    Auto,
    /// Only the lookup in the request's context.
    Ngram,
    /// A small model with the same tokenizer.
    DraftModel,
    /// The checkpoint's multi-token prediction head.
    Mtp,
    /// An EAGLE-3 head.
    Eagle3,
}

/// How a node speculates. It prints as the value of `--speculative-config` that it was read from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpeculativeConfig {
    /// What drafts.
    pub method: SpeculativeMethod,
    /// The directory or Hugging Face id of the draft model or the head.
    pub model: Option<PathBuf>,
    /// Draft tokens of a sequence in one step; 0 turns speculation off.
    pub tokens_max: usize,
    /// How the scheduler uses drafts.
    pub policy: DraftPolicy,
    keys: Map<String, Value>,
}

impl Default for SpeculativeConfig {
    fn default() -> Self {
        let (method, policy) = Default::default();
        Self { method, model: None, tokens_max: DRAFT_TOKENS.into(), policy, keys: Map::new() }
    }
}

impl EngineFlags {
    /// `--speculative-config` together with `--speculative-tokens` and `--draft-model`.
    #[must_use]
    pub fn speculative(&self) -> SpeculativeConfig {
        let mut config = self.speculative_config.clone().unwrap_or_default();
        if self.speculative_tokens == 0 || !config.keys.contains_key("num_speculative_tokens") {
            config.tokens_max = self.speculative_tokens.into();
        }
        if self.draft_model.is_some() {
            (config.method, config.policy) = (SpeculativeMethod::DraftModel, DraftPolicy::default());
            config.model.clone_from(&self.draft_model);
        }
        config
    }
}

impl FromStr for SpeculativeConfig {
    type Err = String;

    fn from_str(json: &str) -> Result<Self, String> {
        let mut keys: Map<String, Value> =
            serde_json::from_str(json).map_err(|error| format!("expected a JSON object: {error}"))?;
        keys.retain(|_, value| !value.is_null());
        let unknown: Vec<&str> = keys.keys().map(String::as_str).filter(|key| !KEYS.contains(key)).collect();
        if !unknown.is_empty() {
            return Err(format!("Millrace does not support {}; it takes {}", unknown.join(" and "), KEYS.join(", ")));
        }
        let (method, model) = method_and_model(&keys)?;
        let tokens = count(&keys, "num_speculative_tokens", 0..=DRAFT_TOKENS_MAX)?;
        // vLLM's suffix decoding chooses its own lengths too.
        let mut policy =
            DraftPolicy { is_fixed: tokens.is_some() && text(&keys, "method")? != Some("suffix"), ..Default::default() };
        match (lookup_tokens(&keys)?, method) {
            (Some(bounds), _) => [policy.lookup_min, policy.lookup_max] = bounds,
            (None, SpeculativeMethod::Ngram) if policy.is_fixed => [policy.lookup_min, policy.lookup_max] = [NGRAM_TOKENS; 2],
            (None, SpeculativeMethod::Auto | SpeculativeMethod::Ngram) => {}
            (None, _) => policy.prefers_model = true,
        }
        Ok(Self { method, model, tokens_max: tokens.unwrap_or(DRAFT_TOKENS.into()), policy, keys })
    }
}

impl fmt::Display for SpeculativeConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut keys = self.keys.clone();
        keys.retain(|key, _| key != "revision");
        keys.extend(self.model.iter().map(|model| ("model".into(), model.to_string_lossy().into())));
        Value::Object(keys).fmt(f)
    }
}

fn method_and_model(keys: &Map<String, Value>) -> Result<(SpeculativeMethod, Option<PathBuf>), String> {
    let is_ngram = |name: &str| matches!(name, "ngram" | "[ngram]" | "ngram_gpu" | "suffix");
    let (name, model) = (text(keys, "method")?, text(keys, "model")?);
    let method = match (name, model) {
        (None, None) => SpeculativeMethod::Auto,
        (Some(name), _) | (None, Some(name)) if is_ngram(name) => SpeculativeMethod::Ngram,
        (Some(name), _) if name == "mtp" || name.ends_with("_mtp") => SpeculativeMethod::Mtp,
        (Some("draft_model") | None, Some(_)) => SpeculativeMethod::DraftModel,
        (Some("eagle3"), Some(_)) => SpeculativeMethod::Eagle3,
        (Some(name @ ("draft_model" | "eagle3")), None) => return Err(format!("the method {name} needs a model")),
        (Some(name), _) => return Err(format!("unknown method {name:?}; expected mtp, eagle3, ngram or draft_model")),
    };
    let model = match (model.filter(|_| method != SpeculativeMethod::Ngram), text(keys, "revision")?) {
        (Some(model), Some(revision)) => Some(format!("{model}@{revision}")),
        (None, Some(_)) => return Err("revision needs a model".into()),
        (model, None) => model.map(str::to_owned),
    };
    Ok((method, model.map(PathBuf::from)))
}

/// As in vLLM, a bound that is given alone is both.
fn lookup_tokens(keys: &Map<String, Value>) -> Result<Option<[usize; 2]>, String> {
    let bound = |key| count(keys, key, 1..=1024);
    let (min, max) = (bound("prompt_lookup_min")?, bound("prompt_lookup_max")?);
    match min.or(max).zip(max.or(min)) {
        Some((min, max)) if min > max => Err(format!("prompt_lookup_min {min} is more than prompt_lookup_max {max}")),
        bounds => Ok(bounds.map(Into::into)),
    }
}

fn text<'a>(keys: &'a Map<String, Value>, key: &str) -> Result<Option<&'a str>, String> {
    let text = keys.get(key).map(|value| value.as_str().ok_or_else(|| format!("{key} must be a string"))).transpose()?;
    Ok(text.filter(|text| !text.is_empty()))
}

fn count(keys: &Map<String, Value>, key: &str, range: std::ops::RangeInclusive<usize>) -> Result<Option<usize>, String> {
    let number = |value: &Value| value.as_str().map_or_else(|| value.to_string().parse(), str::parse).ok();
    let wrong = || format!("{key} must be a number from {} to {}", range.start(), range.end());
    keys.get(key).map(|value| number(value).filter(|count| range.contains(count)).ok_or_else(wrong)).transpose()
}

#[cfg(test)]
mod tests {
    use super::SpeculativeMethod::{Auto, DraftModel, Eagle3, Mtp, Ngram};
    use super::*;
    use crate::declarations::with_defaults;

    #[test]
    fn each_method_is_read_and_printed_again() {
        for (json, method, model, tokens, is_fixed) in [
            ("{}", Auto, None, 63, false),
            (r#"{"method":"mtp"}"#, Mtp, None, 63, false),
            (r#"{"method":"qwen3_next_mtp","num_speculative_tokens":2,"model":null}"#, Mtp, None, 2, true),
            (r#"{"method":"eagle3","model":"o/e","revision":"v2","num_speculative_tokens":"3"}"#, Eagle3, Some("o/e@v2"), 3, true),
            (r#"{"model":"o/small","num_speculative_tokens":4}"#, DraftModel, Some("o/small"), 4, true),
            (r#"{"model":"[ngram]","num_speculative_tokens":5}"#, Ngram, None, 5, true),
            (r#"{"method":"suffix","num_speculative_tokens":32}"#, Ngram, None, 32, false),
        ] {
            let config: SpeculativeConfig = json.parse().unwrap();
            for config in [config.to_string().parse().unwrap(), config] {
                let got = (config.method, config.model, config.tokens_max, config.policy.is_fixed);
                assert_eq!(got, (method, model.map(PathBuf::from), tokens, is_fixed), "{json}");
            }
        }
    }

    #[test]
    fn the_bounds_of_a_lookup_have_vllms_defaults() {
        let bounds = |keys: &str| {
            let config: SpeculativeConfig = format!(r#"{{"method":"ngram","num_speculative_tokens":3{keys}}}"#).parse().unwrap();
            [config.policy.lookup_min, config.policy.lookup_max]
        };
        let given = ["", r#","prompt_lookup_max":4"#, r#","prompt_lookup_max":4,"prompt_lookup_min":2"#];
        assert_eq!(given.map(bounds), [[5, 5], [4, 4], [2, 4]]);
    }

    #[test]
    fn errors_name_the_key() {
        for (json, part) in [
            ("[1]", "JSON object"),
            (r#"{"method":"mpt"}"#, r#"unknown method "mpt""#),
            (r#"{"method":"eagle3"}"#, "needs a model"),
            (r#"{"method":3}"#, "method must be a string"),
            (r#"{"method":"mtp","parallel_drafting":true}"#, "support parallel_drafting"),
            (r#"{"num_speculative_tokens":-1}"#, "num_speculative_tokens must be"),
            (r#"{"prompt_lookup_min":3,"prompt_lookup_max":2}"#, "prompt_lookup_min 3"),
        ] {
            let error = json.parse::<SpeculativeConfig>().unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn the_other_flags_fill_in_and_override() {
        let merged = |words: &[&str]| {
            let config = with_defaults::<EngineFlags>(words).speculative();
            (config.method, config.tokens_max, config.policy.is_fixed)
        };
        let fixed = r#"--speculative-config={"method":"mtp","num_speculative_tokens":2}"#;
        assert_eq!((merged(&[]), merged(&[fixed])), ((Auto, 63, false), (Mtp, 2, true)));
        assert_eq!(merged(&[fixed, "--speculative-tokens=0"]).1, 0);
        assert_eq!(merged(&[r#"--speculative-config={"method":"mtp"}"#, "--speculative-tokens=3"]), (Mtp, 3, false));
        assert_eq!(merged(&[fixed, "--draft-model=d"]), (DraftModel, 2, false));
    }
}
