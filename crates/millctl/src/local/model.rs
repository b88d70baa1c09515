//! The model of a local cluster: its download, and the settings on which all its processes, on any machine, must agree.

use std::path::{Path, PathBuf};

use anyhow::Result;
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::hub::{Files, ModelId};
use millrace_net::flags::ModelLen;
use serde::{Deserialize, Serialize};

use super::UpArgs;
use super::keys::Secret;
use super::node_args::flag;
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
}

impl Settings {
    /// Checks the flags against the model, which has been downloaded.
    pub fn of(args: &UpArgs) -> Result<Self> {
        // A model that does not open is left to the processes, which say why.
        let needs_model = args.served.max_model_len.is_some() || args.chat_template.is_some();
        let checkpoint = needs_model.then(|| Checkpoint::open(&args.model).ok()).flatten();
        if let Some((text, source)) = checkpoint.as_ref().and_then(|model| model.text.as_ref()).zip(args.chat_template.as_ref()) {
            text.with_chat_template(&source.0).map_err(|reason| Exit::Usage.error(format!("--chat-template: {reason}")))?;
        }
        let context = checkpoint.map(|checkpoint| args.served.context(checkpoint.config.max_positions));
        let context = context.transpose().map_err(|reason| Exit::Usage.error(reason))?;
        Ok(Self {
            name: args.first_name().cloned(),
            dtype: args.dtype.as_str().into(),
            kv_dtype: args.kv_dtype.unwrap_or(args.dtype.into()).as_str().into(),
            block_size: args.block_size,
            max_model_len: args.served.tokens_max(),
            pool_tokens: context.filter(|_| args.served.max_model_len == Some(ModelLen::Auto)),
            checksum_engine: args.checksum_engine,
        })
    }

    /// The flags of coordinators and nodes, except the name.
    pub fn flags(&self, model: &Path) -> Vec<String> {
        let flags = [
            flag("model", Some(model.display())),
            flag("dtype", Some(&self.dtype)),
            flag("kv-dtype", Some(&self.kv_dtype)),
            flag("block-tokens", Some(self.block_size)),
            flag("max-model-len", self.max_model_len),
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
    pub fn fetch(&self, flag: &str, model: &Path) -> Result<PathBuf> {
        let mut hub = download::hub();
        hub.cache = self.download_dir.clone().or(hub.cache);
        hub.token = self.hf_token.clone().map(|token| token.0).or(hub.token);
        let wrong = |error: &dyn std::fmt::Display| Exit::Usage.error(format!("{flag} {}: {error}", model.display()));
        let path = hub.resolve(model, Files::All, &download::tell).map_err(|error| wrong(&error))?;
        // Not `canonicalize`: the model is named as the path that was given.
        std::path::absolute(path).and_then(|path| path.metadata().map(|_| path)).map_err(|error| wrong(&error))
    }
}

/// How another machine finds the model that was `named` and is at `path` here: the id with its commit, or the same path.
pub fn source(named: &Path, path: &Path) -> PathBuf {
    match ModelId::of_missing_path(named).zip(path.file_name()) {
        Some((id, commit)) => format!("{}@{}", id.repository, commit.display()).into(),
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
        assert_eq!(source(Path::new("./m.gguf"), Path::new("/models/m.gguf")), Path::new("/models/m.gguf"));
    }
}
