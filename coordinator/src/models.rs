//! The `--serve` flag, and how a model's files are opened. `catalog` keeps the served models in step with the log, and the rules are
//! in `millrace_control::models`.

mod catalog;
mod files;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, Result, ensure};
use millrace_checkpoint::hub::{Files, Hub, ModelId, Requirements};
use millrace_checkpoint::{Checkpoint, HfOverrides, WeightFiles};
use millrace_control::models::{Served, Weights};
use millrace_options::flags::{ChatTemplateSource, ModelFlags};
use millrace_options::parsers::parse_block_tokens;
use millrace_types::layout::{Dtype, KvDtype};
use millrace_types::limits::NAME_BYTES_MAX;
use millrace_types::message::ModelIdentity;
use tracing::{info, warn};

pub(crate) use self::catalog::Catalog;
pub(crate) use self::files::{Checkpoints, ModelFiles};
use crate::cli::Flags;

/// Models beside `--model`, and vLLM's flags for that one.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ModelArgs {
    /// Serve a model: NAME=PATH[,OPTION...], with the options dtype=TYPE, kv-dtype=TYPE, block-tokens=N, max-model-len=N and
    /// chat-template=FILE. Repeat for several. PATH may be a Hugging Face id; a directory may lack the weights. The first three options
    /// default to the flags of the same names
    #[arg(long, value_name = "NAME=PATH")]
    serve: Vec<ModelSpec>,
    #[command(flatten)]
    served: ModelFlags,
    /// Jinja chat template in place of that of --model: a file, or the template itself
    #[arg(long, value_name = "FILE|TEXT")]
    chat_template: Option<ChatTemplateSource>,
    /// JSON of fields that replace those in the config.json of --model; the same as on its nodes
    #[arg(long, value_name = "JSON")]
    hf_overrides: Option<HfOverrides>,
}

#[derive(Clone, Debug, Default)]
struct ModelSpec {
    name: Option<String>,
    path: PathBuf,
    dtype: Option<Dtype>,
    kv_dtype: Option<KvDtype>,
    block_tokens: Option<u16>,
    other_names: Vec<String>,
    served: ModelFlags,
    chat_template: Option<ChatTemplateSource>,
    overrides: HfOverrides,
    /// The files come from the log, so any weights in them are zeros.
    is_unpacked: bool,
}

impl ModelArgs {
    /// `--model`, if given, and then each `--serve`, with the name of its flag.
    fn specs(&self, flags: &Flags) -> Result<Vec<(&'static str, ModelSpec)>> {
        ensure!(flags.model.is_some() || flags.model_name.is_none(), "--model-name needs --model; --serve names its own model");
        let first = self.first(flags)?;
        ensure!(first.is_some() || !self.serve.is_empty(), "give --model or --serve");
        Ok(first.into_iter().map(|spec| ("--model", spec)).chain(self.serve.iter().map(|spec| ("--serve", spec.clone()))).collect())
    }

    /// `--model`, with the flags that apply only to it.
    fn first(&self, flags: &Flags) -> Result<Option<ModelSpec>> {
        let (served, chat_template) = (self.served.clone(), self.chat_template.clone());
        let Some(path) = &flags.model else {
            let is_unused = served.served_model_name.is_empty() && served.revision.is_none() && served.max_model_len.is_none();
            ensure!(
                is_unused && chat_template.is_none() && self.hf_overrides.is_none(),
                "--served-model-name, --revision, --max-model-len, --hf-overrides and --chat-template need --model"
            );
            return Ok(None);
        };
        let mut seen = BTreeSet::new();
        let mut names = flags.model_name.iter().chain(&served.served_model_name).filter(|name| seen.insert(*name)).cloned();
        let (name, other_names) = (names.next(), names.collect());
        let path = served.at_revision(path).map_err(anyhow::Error::msg)?;
        let overrides = self.hf_overrides.clone().unwrap_or_default();
        Ok(Some(ModelSpec { name, path, other_names, served, chat_template, overrides, ..ModelSpec::default() }))
    }
}

impl ModelSpec {
    /// Reads all weights that are present.
    fn open(&self, defaults: &Flags) -> Result<(Served, Checkpoint)> {
        let requirements =
            Requirements { overrides: self.overrides.clone(), context_tokens: self.served.tokens_max(), ..Requirements::default() };
        let path = Hub::from_env().requiring(requirements).resolve(&self.path, Files::All, &|line| info!("{line}"))?;
        let mut checkpoint = Checkpoint::open_with(&path, WeightFiles::Optional, &self.overrides)?;
        let context = self.served.context(checkpoint.config.max_positions).map_err(anyhow::Error::msg)?;
        let tokenizer_content = checkpoint.text.as_ref().and_then(millrace_checkpoint::TextCodec::content_digest);
        let tokenizer_parts = checkpoint.text.as_ref().map(millrace_checkpoint::TextCodec::tokenizer_parts);
        let config_digest = checkpoint.weightless_digest();
        if let Some(ChatTemplateSource(source)) = &self.chat_template {
            let text = checkpoint.text.as_ref().context("--chat-template needs a model with a tokenizer")?;
            checkpoint.text = Some(text.with_chat_template(source).map_err(anyhow::Error::msg).context("--chat-template")?);
        }
        checkpoint.text = checkpoint.text.map(|text| text.with_sanitized_chats(defaults.api.sanitizes()));
        let model =
            self.name.clone().or_else(|| ModelId::name_of_file(&self.path, &path)).unwrap_or_else(|| checkpoint.default_name());
        if let Some(note) = defaults.api.defaults.apply(&mut checkpoint).map_err(anyhow::Error::msg)? {
            info!(model, "{note}");
        }
        if let Some(warning) = checkpoint.text.as_ref().and_then(|text| text.token_type_warning()) {
            warn!(model, "{warning}");
        }
        for setting in &checkpoint.generation().unsupported {
            warn!(model, setting, "this sampling default of the model is not supported, so requests do not get it");
        }
        let kv_dtype = self.kv_dtype.or(defaults.kv_dtype).unwrap_or(self.dtype.unwrap_or(defaults.dtype).into());
        if let Some(reason) = checkpoint.text_absent() {
            warn!(model, reason, "only token-id prompts are served");
        }
        match checkpoint.text.as_ref().map(|text| text.template_traits(false)) {
            Some(Err(reason)) => warn!(model, %reason, "chat requests will be refused"),
            Some(Ok(traits)) if !traits.renders_text => {
                warn!(model, "chat requests will be refused: the template drops the user's text")
            }
            _ => {}
        }
        let block_tokens = self.block_tokens.unwrap_or(defaults.block_tokens);
        let alias = checkpoint.default_alias().filter(|_| self.name.is_none());
        let (weights, declared) = if checkpoint.has_weights() && !self.is_unpacked {
            (Weights::Local, checkpoint.identity(&model, kv_dtype, block_tokens))
        } else {
            info!(model, "no weights here; their digest comes from the nodes");
            let (tokenizer, layout) = (checkpoint.tokenizer_digest(), checkpoint.kv_layout(kv_dtype, block_tokens));
            (Weights::Nodes, ModelIdentity { name: model, weights: config_digest, tokenizer, layout })
        };
        // Last, because the digests above cover the model's own context length.
        checkpoint.config.max_positions = context;
        let windows = checkpoint.spec().kv_windows_or_states(declared.layout);
        let served = Served::new(declared, weights).with_digests(config_digest, tokenizer_content).with_windows(windows);
        let served = served.with_tokenizer_parts(tokenizer_parts);
        Ok((served.with_alias(alias).with_other_names(self.other_names.clone()), checkpoint))
    }
}

impl FromStr for ModelSpec {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let head = parts.next().and_then(|head| head.split_once('='));
        let (name, path) = head.filter(|(name, path)| !name.is_empty() && !path.is_empty()).ok_or("expected NAME=PATH")?;
        if name.len() > NAME_BYTES_MAX {
            return Err(format!("a name has at most {NAME_BYTES_MAX} bytes"));
        }
        let mut spec = Self { name: Some(name.into()), path: path.into(), ..Self::default() };
        for option in parts {
            match option.split_once('=') {
                Some((key @ "dtype", value)) => set(key, &mut spec.dtype, value.parse())?,
                Some((key @ "kv-dtype", value)) => set(key, &mut spec.kv_dtype, value.parse())?,
                Some((key @ "block-tokens", value)) => set(key, &mut spec.block_tokens, parse_block_tokens(value))?,
                Some((key @ "max-model-len", value)) => set(key, &mut spec.served.max_model_len, value.parse())?,
                Some((key @ "chat-template", value)) => set(key, &mut spec.chat_template, value.parse())?,
                _ => {
                    return Err(format!(
                        "unknown option {option:?}; expected dtype=, kv-dtype=, block-tokens=, max-model-len= or chat-template="
                    ));
                }
            }
        }
        Ok(spec)
    }
}

fn set<T>(key: &str, option: &mut Option<T>, value: Result<T, impl std::fmt::Display>) -> Result<(), String> {
    let value = value.map_err(|error| format!("{key}: {error}"))?;
    option.replace(value).map_or(Ok(()), |_| Err(format!("{key} is given twice")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_has_a_name_a_path_and_options() {
        let spec: ModelSpec = "org/m=/models/a=b,block-tokens=32,dtype=f32,kv-dtype=fp8".parse().unwrap();
        assert_eq!((spec.name.as_deref(), spec.path.to_str()), (Some("org/m"), Some("/models/a=b")));
        assert_eq!((spec.dtype, spec.kv_dtype, spec.block_tokens), (Some(Dtype::F32), Some(KvDtype::Fp8), Some(32)));
        let spec: ModelSpec = "m=p,max-model-len=8K,chat-template={{ a }}".parse().unwrap();
        assert_eq!((spec.served.tokens_max(), spec.chat_template), (Some(8192), Some(ChatTemplateSource("{{ a }}".into()))));
    }

    #[test]
    fn a_wrong_spec_names_its_fault() {
        for (text, fault) in [
            ("/models/a", "NAME=PATH"),
            ("=p", "NAME=PATH"),
            ("m=", "NAME=PATH"),
            ("m=p,n=q", "unknown option \"n=q\""),
            ("m=p,dtype=f8", "dtype: expected"),
            ("m=p,block-tokens=17", "block-tokens: "),
            ("m=p,dtype=f32,dtype=bf16", "twice"),
        ] {
            let error = text.parse::<ModelSpec>().unwrap_err();
            assert!(error.contains(fault), "{text}: {error}");
        }
    }
}
