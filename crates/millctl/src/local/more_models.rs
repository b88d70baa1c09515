//! The models that a local cluster serves beside its first. Each gets one decode node with one rank.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::Result;
use millrace_checkpoint::hub::ModelId;
use millrace_options::flags::{ChatTemplateSource, ModelFlags, ModelLen};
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
    /// The command line that would serve this model alone.
    fn alone(&self, first: &UpArgs) -> Result<UpArgs> {
        let served = ModelFlags { max_model_len: first.keeps_state.then_some(ModelLen::Auto), ..Default::default() };
        let mut args = UpArgs {
            model: self.path.clone(),
            model_name: Some(self.name.clone()),
            served,
            chat_template: None,
            hf_overrides: None,
            quantization: None,
            nodes: first.nodes.for_other_model(),
            ..first.clone()
        };
        for (key, value) in &self.options {
            set_option(&mut args, key, value)
                .map_err(|reason| Exit::Usage.error(format!("the model {}: {key}: {reason}", self.name)))?;
        }
        Ok(args)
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

fn set_option(args: &mut UpArgs, key: &str, value: &str) -> Result<(), String> {
    fn parse<T: FromStr<Err: ToString>>(value: &str) -> Result<T, String> {
        value.parse().map_err(|error: T::Err| error.to_string())
    }
    match key {
        "dtype" => args.dtype = parse(value)?,
        "kv-dtype" => args.kv_dtype = Some(parse(value)?),
        "block-tokens" => args.block_size = millrace_options::parsers::parse_block_tokens(value)?,
        "max-model-len" => args.served.max_model_len = Some(parse(value)?),
        "chat-template" => args.chat_template = Some(parse::<ChatTemplateSource>(value)?),
        _ => return Err("expected dtype, kv-dtype, block-tokens, max-model-len or chat-template".into()),
    }
    Ok(())
}
