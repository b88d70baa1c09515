//! The model of a local cluster: its download, and the settings on which all its processes, on any machine, must agree.

use std::path::{Path, PathBuf};

use anyhow::Result;
use millrace_admin::models::AddedModel;
use millrace_checkpoint::hub::{Files, Hub, HubError, HubErrorKind, ModelId, Requirements};
use millrace_checkpoint::{Checkpoint, WeightFiles, explain_missing};
use millrace_options::flags::ModelLen;
use millrace_types::message::Role;
use serde::{Deserialize, Serialize};

use super::UpArgs;
use super::keys::Secret;
use super::node_args::{NodeArgs, flag};
use crate::download;
use crate::exit::Exit;

/// What a node must know of the model besides where its files are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    name: Option<String>,
    dtype: String,
    kv_dtype: String,
    block_size: u16,
    max_model_len: Option<usize>,
    /// The context length that a KV pool of the default size should hold.
    pool_tokens: Option<usize>,
    checksum_engine: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    hf_overrides: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    config_digest: Option<[u8; 32]>,
}

impl Settings {
    /// Checks the flags against the model, which has been downloaded, so that a fault is told once and not by every process.
    pub fn checked(args: &UpArgs) -> Result<Self> {
        let requirements = args.requirements();
        let mut model = Checkpoint::open_with(&args.model, WeightFiles::Required, &requirements.overrides)?;
        if let Some((text, source)) = model.text.as_ref().zip(args.chat_template.as_ref()) {
            let text =
                text.with_chat_template(&source.0).map_err(|reason| Exit::Usage.error(format!("--chat-template: {reason}")))?;
            model.text = Some(text);
        }
        requirements.check(&model, &download::tell).map_err(|error| exit_of(&error).error(error))?;
        requirements.check_bundled_adapter(&model).map_err(|error| Exit::Usage.error(error))?;
        if let Some(warning) = model.text.as_ref().and_then(|text| text.token_type_warning()) {
            download::tell(&format!("warning: {warning}"));
        }
        let note = args.api.defaults.apply(&mut model).map_err(|reason| Exit::Usage.error(reason))?;
        let is_same =
            |plain: Checkpoint| plain.weightless_digest() == model.weightless_digest() && plain.vision() == model.vision();
        let is_idle = !requirements.overrides.is_empty() && Checkpoint::open_without_weights(&args.model).is_ok_and(is_same);
        for note in note.into_iter().chain(is_idle.then_some("--hf-overrides does not change the model's shape or positions")) {
            download::tell(&format!("note: {note}"));
        }
        let mut settings = Self::of(args, model.config.max_positions);
        settings.name.get_or_insert_with(|| model.default_name());
        settings.config_digest = Some(model.weightless_digest());
        Ok(settings)
    }

    /// Those of a model that was added to the cluster of these settings.
    pub(crate) fn of_added(&self, model: &AddedModel) -> Self {
        Self {
            name: Some(model.name.clone()),
            dtype: model.dtype.clone().unwrap_or_else(|| self.dtype.clone()),
            kv_dtype: model.kv_dtype.clone().unwrap_or_else(|| self.kv_dtype.clone()),
            block_size: model.block_tokens.unwrap_or(self.block_size),
            max_model_len: model.max_model_len.map(|tokens| tokens as usize),
            pool_tokens: self.pool_tokens.and(model.context_tokens),
            checksum_engine: self.checksum_engine,
            hf_overrides: None,
            config_digest: None,
        }
    }

    pub fn name(&self) -> &str {
        self.name.as_deref().unwrap_or_default()
    }

    /// Whether the model at `path` has this model's config.
    pub(crate) fn has_config_of(&self, path: &Path) -> bool {
        let overrides = self.hf_overrides.as_ref().and_then(|json| json.parse().ok()).unwrap_or_default();
        Checkpoint::open_with(path, WeightFiles::Optional, &overrides)
            .is_ok_and(|model| Some(model.weightless_digest()) == self.config_digest)
    }

    /// For a model with a context length of `positions`.
    pub fn of(args: &UpArgs, positions: usize) -> Self {
        Self {
            name: args.first_name().cloned(),
            dtype: args.dtype.as_str().into(),
            kv_dtype: args.kv_dtype.unwrap_or(args.dtype.into()).as_str().into(),
            block_size: args.block_size,
            max_model_len: args.served.tokens_max(),
            pool_tokens: (args.served.max_model_len == Some(ModelLen::Auto)).then_some(positions),
            checksum_engine: args.checksum_engine,
            config_digest: None,
            hf_overrides: args.hf_overrides.as_ref().map(ToString::to_string),
        }
    }

    /// What a node of this `kind` that joins with these settings asks of the model.
    pub fn requirements(&self, nodes: &NodeArgs, kind: Role) -> Requirements {
        let mut requirements = nodes.requirements(&[kind]);
        requirements.overrides = self.hf_overrides.as_ref().and_then(|json| json.parse().ok()).unwrap_or_default();
        requirements
    }

    /// The flags of coordinators and nodes, except the name.
    pub fn flags(&self, model: &Path) -> Vec<String> {
        let flags = [
            flag("model", Some(model.display())),
            flag("dtype", Some(&self.dtype)),
            flag("kv-dtype", Some(&self.kv_dtype)),
            flag("block-tokens", Some(self.block_size)),
            flag("max-model-len", self.max_model_len),
            flag("hf-overrides", self.hf_overrides.as_ref()),
        ];
        flags.into_iter().flatten().collect()
    }

    /// All flags of a node that concern the model.
    pub fn node_flags(&self, model: &Path) -> Vec<String> {
        let own = [
            flag("model-name", self.name.as_ref()),
            flag("default-pool-tokens", self.pool_tokens),
            flag("checksum-engine", self.checksum_engine),
        ];
        self.flags(model).into_iter().chain(own.into_iter().flatten()).collect()
    }
}

/// Where models are downloaded to, and as whom.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct HubArgs {
    /// Download models into this directory [default: the Hugging Face cache]
    #[arg(long, value_name = "DIR")]
    download_dir: Option<PathBuf>,
    /// Hugging Face access token [default: HF_TOKEN, or the one that `hf auth login` stored]
    #[arg(long, value_name = "TOKEN", num_args = 0..=1)]
    hf_token: Option<Secret>,
}

impl HubArgs {
    /// Downloads a model that is named by its id, once for all processes. Call it before handling signals, so that they end a download.
    pub fn fetch(&self, flag: &str, model: &Path, requirements: &Requirements) -> Result<PathBuf> {
        let hub = self.hub().requiring(requirements.clone());
        let wrong = |exit: Exit, error: &dyn std::fmt::Display| exit.error(format!("{flag} {}: {error}", model.display()));
        let path = hub.resolve(model, Files::All, &download::tell).map_err(|error| wrong(exit_of(&error), &error))?;
        // Not `canonicalize`: the model is named as the path that was given.
        let found = std::path::absolute(path).and_then(|path| path.metadata().map(|_| path));
        found.map_err(|error| wrong(Exit::Usage, &explain_missing(model, error)))
    }

    /// Whether this machine has the model already.
    pub fn has(&self, model: &Path) -> bool {
        model.exists() || ModelId::of_missing_path(model).is_some_and(|id| self.hub().cached(&id).is_some())
    }

    /// These flags, for a node that gets its model by itself.
    pub fn variables(&self) -> Vec<(&'static str, Secret)> {
        let cache = self.download_dir.as_ref().map(|dir| ("HF_HUB_CACHE", Secret(dir.display().to_string())));
        cache.into_iter().chain(self.hf_token.clone().map(|token| ("HF_TOKEN", token))).collect()
    }

    fn hub(&self) -> Hub {
        let mut hub = download::hub();
        hub.cache = self.download_dir.clone().or(hub.cache);
        hub.token = self.hf_token.clone().map(|token| token.0).or(hub.token);
        hub
    }
}

fn exit_of(error: &HubError) -> Exit {
    if matches!(error.kind(), HubErrorKind::Unsupported | HubErrorKind::NoSpace) { Exit::Failed } else { Exit::Usage }
}

/// How another machine finds the model that was `named` and is at `path` here: the id with its commit, or the same path.
pub fn source(named: &Path, path: &Path) -> PathBuf {
    match ModelId::of_missing_path(named).and_then(|id| id.pinned_to(path)) {
        Some(id) => format!("{}@{}", id.name(), id.revision).into(),
        None => path.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_machine_gets_the_same_commit() {
        let snapshot = Path::new("/cache/models--org--name/snapshots/0123");
        assert_eq!(source(Path::new("org/name@main"), snapshot), Path::new("org/name@0123"));
        assert_eq!(source(Path::new("org/name:Q8_0"), &snapshot.join("Q8_0/m.gguf")), Path::new("org/name:Q8_0@0123"));
        assert_eq!(source(Path::new("./m.gguf"), Path::new("/models/m.gguf")), Path::new("/models/m.gguf"));
    }
}
