//! vLLM's flags whose value is a JSON object, where it depends on the keys whether they can be applied, ignored or neither.

use serde_json::{Map, Value};

pub(super) type Object = Map<String, Value>;

/// Reads an object, or says which part of it is not supported.
pub(super) type Rule = fn(&Object) -> Result<Meaning, String>;

/// What an object comes to.
pub(super) struct Meaning {
    /// Our flags in its place, with their values.
    pub flags: Vec<(&'static str, String)>,
    /// Why the rest is ignored.
    pub reason: &'static str,
}

impl Meaning {
    fn ignored(reason: &'static str) -> Self {
        Self { flags: Vec::new(), reason }
    }

    pub fn words(&self) -> String {
        self.flags.iter().map(|(name, value)| format!("--{name} {value}")).collect::<Vec<_>>().join(" ")
    }
}

/// For a command that does not define the flag.
pub(super) fn speculative(config: &Object) -> Result<Meaning, String> {
    super::speculative::refuse_lossy(config).map(|()| Meaning::ignored("only nodes draft tokens"))
}

pub(super) fn reasoning(config: &Object) -> Result<Meaning, String> {
    let is_usual = |key: &str, value: &Value| match key {
        "reasoning_start_str" => value == "" || value == "<think>",
        "reasoning_end_str" => value == "" || value == "</think>",
        key => key == "reasoning_parser",
    };
    let reason = "the markers of reasoning come from its parser";
    refuse(config, |key, value| !is_usual(key, value), reason).map(|()| with_parser(config, reason))
}

pub(super) fn structured_outputs(config: &Object) -> Result<Meaning, String> {
    let reason = "structured output always uses llguidance";
    let changes_output = |key: &str, value: &Value| !matches!(key, "backend" | "reasoning_parser") && value != false;
    refuse(config, changes_output, reason).map(|()| with_parser(config, reason))
}

pub(super) fn attention(config: &Object) -> Result<Meaning, String> {
    refuse(config, |key, value| key == "use_non_causal" && value != false, "attention is as the model defines it")?;
    Ok(Meaning::ignored(super::vllm::OWN_KERNELS))
}

pub(super) fn media_io(config: &Object) -> Result<Meaning, String> {
    refuse(config, |key, _| !matches!(key, "video" | "audio"), "images are always decoded alike")?;
    Ok(Meaning::ignored(super::vllm::ONLY_IMAGES))
}

fn with_parser(config: &Object, reason: &'static str) -> Meaning {
    let parser = text(config, "reasoning_parser").map(|parser| ("reasoning-parser", parser.into()));
    Meaning { flags: parser.into_iter().collect(), reason }
}

pub(super) fn refuse(config: &Object, is_refused: impl Fn(&str, &Value) -> bool, reason: &str) -> Result<(), String> {
    let keys: Vec<&str> = config.iter().filter(|(key, value)| is_refused(key, value)).map(|(key, _)| key.as_str()).collect();
    if keys.is_empty() { Ok(()) } else { Err(format!("it sets {}, but {reason}", keys.join(" and "))) }
}

pub(super) fn text<'a>(config: &'a Object, key: &str) -> Option<&'a str> {
    config.get(key)?.as_str().filter(|text| !text.is_empty())
}
