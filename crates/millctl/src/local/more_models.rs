//! The models that a local cluster serves beside its first. Each gets one decode node with one rank.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::Result;
use millrace_admin::models::AddedModel;
use millrace_checkpoint::hub::ModelId;
use millrace_options::flags::{ChatTemplateSource, ModelFlags, ModelLen};
use millrace_types::layout::{Dtype, KvDtype};
use millrace_types::limits::NAME_BYTES_MAX;
use serde::{Deserialize, Serialize};

use super::UpArgs;
use super::model::{self, Settings};
use crate::exit::Exit;

/// `[NAME=]MODEL[,OPTION=VALUE...]`, with the options of a coordinator's `--serve`.
#[derive(Clone, Debug)]
pub struct ModelArg {
    name: String,
    path: PathBuf,
    options: Vec<(String, String)>,
}

/// The options of a [`ModelArg`].
#[derive(Default)]
struct Options {
    dtype: Option<Dtype>,
    kv_dtype: Option<KvDtype>,
    block_tokens: Option<u16>,
    max_model_len: Option<ModelLen>,
    chat_template: Option<ChatTemplateSource>,
}

/// A model as other machines get it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SharedModel {
    /// A Hugging Face id with its commit, or the path on the first machine.
    pub model: PathBuf,
    pub settings: Settings,
}

/// A model that has been downloaded and checked.
#[derive(Clone, Debug)]
pub struct FetchedModel {
    pub path: PathBuf,
    pub shared: SharedModel,
    pub coordinator_flag: String,
}

impl FromStr for ModelArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let head = parts.next().unwrap_or_default();
        let (name, path) = match head.split_once('=') {
            Some((name, path)) => (name.to_owned(), path),
            None => (ModelId::of_missing_path(head.as_ref()).map_or_else(|| head.into(), |id| id.name()), head),
        };
        if path.is_empty() || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(format!("expected [NAME=]MODEL, with a name of 1 to {NAME_BYTES_MAX} bytes"));
        }

        let mut options = Vec::new();
        for option in parts {
            let (key, value) = option.split_once('=').ok_or_else(|| format!("expected OPTION=VALUE, and not {option:?}"))?;
            options.push((key.to_owned(), value.to_owned()));
        }
        Ok(Self { name, path: path.into(), options })
    }
}

impl ModelArg {
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Its name and options, for `millctl model add`.
    pub(crate) fn as_added(&self) -> Result<AddedModel> {
        let options = self.parse_options()?;
        Ok(AddedModel {
            name: self.name.clone(),
            dtype: options.dtype.map(|dtype| dtype.as_str().to_owned()),
            kv_dtype: options.kv_dtype.map(|dtype| dtype.as_str().to_owned()),
            block_tokens: options.block_tokens,
            max_model_len: if let Some(ModelLen::Tokens(tokens)) = options.max_model_len { Some(tokens) } else { None },
            chat_template: options.chat_template.map(|source| source.0),
            ..AddedModel::default()
        })
    }

    fn parse_options(&self) -> Result<Options> {
        let mut options = Options::default();
        for (key, value) in &self.options {
            options.set(key, value).map_err(|reason| Exit::Usage.error(format!("the model {}: {key}: {reason}", self.name)))?;
        }
        Ok(options)
    }

    /// The command line that would serve this model alone.
    fn alone(&self, first: &UpArgs) -> Result<UpArgs> {
        let options = self.parse_options()?;
        let max_model_len = options.max_model_len.or(first.keeps_state.then_some(ModelLen::Auto));
        Ok(UpArgs {
            model: self.path.clone(),
            model_name: Some(self.name.clone()),
            served: ModelFlags { max_model_len, ..Default::default() },
            dtype: options.dtype.unwrap_or(first.dtype),
            kv_dtype: options.kv_dtype.or(first.kv_dtype),
            block_size: options.block_tokens.unwrap_or(first.block_size),
            chat_template: options.chat_template,
            hf_overrides: None,
            quantization: None,
            nodes: first.nodes.for_other_model(),
            ..first.clone()
        })
    }

    fn fetch(&self, first: &UpArgs) -> Result<FetchedModel> {
        let mut args = self.alone(first)?;
        args.model = args.nodes.hub.fetch("the model", &self.path, &args.requirements())?;
        let path = args.model.display().to_string();
        if path.contains(',') {
            return Err(Exit::Usage.error(format!("{path}: only the first model's path may contain a comma")));
        }

        let mut options: std::collections::BTreeMap<&str, &str> =
            self.options.iter().map(|(key, value)| (&**key, &**value)).collect();
        // A coordinator's own default is the first model's.
        options.insert("kv-dtype", args.kv_dtype.unwrap_or(args.dtype.into()).as_str());
        let options: String = options.iter().map(|(key, value)| format!(",{key}={value}")).collect();
        Ok(FetchedModel {
            coordinator_flag: format!("--serve={}={path}{options}", self.name),
            shared: SharedModel { model: model::source(&self.path, &args.model), settings: Settings::checked(&args)? },
            path: args.model,
        })
    }
}

/// Finds what would end the start, before anything is downloaded.
pub fn check(args: &UpArgs) -> Result<()> {
    if args.nodes.hosts > 1 && !args.more_models.is_empty() {
        return Err(Exit::Usage.error("--nnodes serves one model"));
    }
    let mut names: Vec<&String> = args.served.served_model_name.iter().chain(&args.model_name).collect();
    for model in &args.more_models {
        if names.contains(&&model.name) {
            return Err(Exit::Usage.hinted(format!("two models are named {:?}", model.name), "name one with NAME=MODEL"));
        }
        names.push(&model.name);
        model.alone(args)?;
    }
    Ok(())
}

pub fn fetch(args: &UpArgs) -> Result<Vec<FetchedModel>> {
    args.more_models.iter().map(|model| model.fetch(args)).collect()
}

impl Options {
    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        fn parse<T: FromStr<Err: ToString>>(value: &str) -> Result<Option<T>, String> {
            value.parse().map(Some).map_err(|error: T::Err| error.to_string())
        }
        match key {
            "dtype" => self.dtype = parse(value)?,
            "kv-dtype" => self.kv_dtype = parse(value)?,
            "block-tokens" => self.block_tokens = Some(millrace_options::parsers::parse_block_tokens(value)?),
            "max-model-len" => self.max_model_len = parse(value)?,
            "chat-template" => self.chat_template = parse(value)?,
            _ => return Err("expected dtype, kv-dtype, block-tokens, max-model-len or chat-template".into()),
        }
        Ok(())
    }
}
