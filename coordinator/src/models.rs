//! The `--serve` flag, and the files of each served model. The rules are in `millrace_control::models`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::hub::{self, Files};
use millrace_control::models::{Models, Served, Weights};
use millrace_core::cluster::NAME_BYTES_MAX;
use millrace_core::layout::{Dtype, KvDtype};
use millrace_net::args::parse_block_tokens;
use tracing::{info, warn};

use crate::cli::Flags;

/// The config and tokenizer of each model, by name.
pub(crate) type Checkpoints = Arc<BTreeMap<String, Arc<Checkpoint>>>;

/// Models beside `--model`.
#[derive(clap::Args, Clone, Debug, Default)]
pub(crate) struct ModelArgs {
    /// Serve a model: NAME=PATH[,dtype=TYPE][,kv-dtype=TYPE][,block-tokens=N]. Repeat for several. PATH may be a Hugging Face id; a directory may lack the weights.
    /// The options default to the flags of the same names
    #[arg(long, value_name = "NAME=PATH")]
    serve: Vec<ModelSpec>,
}

#[derive(Clone, Debug, Default)]
struct ModelSpec {
    name: Option<String>,
    path: PathBuf,
    dtype: Option<Dtype>,
    kv_dtype: Option<KvDtype>,
    block_tokens: Option<u16>,
}

impl ModelArgs {
    /// Opens `--model`, if given, and then each `--serve`. Reads all weights that are present.
    pub(crate) fn open(&self, flags: &Flags) -> Result<(Models, Checkpoints)> {
        ensure!(flags.model.is_some() || flags.model_name.is_none(), "--model-name needs --model; --serve names its own model");
        let first = flags.model.clone().map(|path| ModelSpec { name: flags.model_name.clone(), path, ..ModelSpec::default() });
        ensure!(first.is_some() || !self.serve.is_empty(), "give --model or --serve");
        let specs = first.iter().map(|spec| ("--model", spec)).chain(self.serve.iter().map(|spec| ("--serve", spec)));
        let (mut models, mut checkpoints) = (Vec::new(), BTreeMap::new());
        for (flag, spec) in specs {
            let (served, checkpoint) = spec.open(flags).with_context(|| format!("{flag} {}", spec.path.display()))?;
            let name = served.name();
            ensure!(checkpoints.insert(name.to_owned(), Arc::new(checkpoint)).is_none(), "--serve: two models are named {name:?}");
            models.push(served);
        }
        Ok((Models::new(models), Arc::new(checkpoints)))
    }
}

impl ModelSpec {
    fn open(&self, defaults: &Flags) -> Result<(Served, Checkpoint)> {
        let path = hub::resolve(&self.path, Files::All, &|line| info!("{line}"))?;
        let checkpoint = Checkpoint::open_weights_optional(&path)?;
        let model = self.name.clone().unwrap_or_else(|| checkpoint.default_name());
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
        let mut declared = checkpoint.identity(&model, kv_dtype, self.block_tokens.unwrap_or(defaults.block_tokens));
        let alias = checkpoint.default_alias().filter(|_| self.name.is_none());
        if checkpoint.has_weights() {
            return Ok((Served::new(declared, Weights::Local).with_alias(alias), checkpoint));
        }
        info!(model, "no weights here; their digest comes from the nodes");
        declared.weights = checkpoint.weightless_digest();
        Ok((Served::new(declared, Weights::Nodes).with_alias(alias), checkpoint))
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
                _ => return Err(format!("unknown option {option:?}; expected dtype=, kv-dtype= or block-tokens=")),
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
        let spec: ModelSpec = "org/m=/models/a=b,block-tokens=32,dtype=f32,kv-dtype=int8".parse().unwrap();
        assert_eq!((spec.name.as_deref(), spec.path.to_str()), (Some("org/m"), Some("/models/a=b")));
        assert_eq!((spec.dtype, spec.kv_dtype, spec.block_tokens), (Some(Dtype::F32), Some(KvDtype::Int8), Some(32)));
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
