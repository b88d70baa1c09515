//! The API keys of a local cluster. Those of the command line reach the coordinators through a file that only this user can read.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context, Result};
use clap::Args;
use millrace_api::key_file::{API_KEY_BYTES_MAX, KeyFile};

use super::node_args::flag;
use crate::exit::Exit;

/// In the cluster's directory, while the cluster runs.
const FILE: &str = ".api-keys";
/// vLLM's name, which only `serve` reads. Children do not inherit it.
pub(crate) const KEY_VARIABLE: &str = "VLLM_API_KEY";

#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// Require one of these API keys. Other users can read a command line, so prefer --api-key-file
    #[arg(long, value_name = "KEY", num_args = 1.., hide_env_values = true)]
    api_key: Vec<Secret>,
    /// Require one of this file's API keys (one per line); reloaded when it changes
    #[arg(long, value_name = "FILE")]
    api_key_file: Option<PathBuf>,
    /// Keys (one per line) that open the live page at /ui from any address
    #[arg(long, value_name = "FILE")]
    admin_key_file: Option<PathBuf>,
    /// Start without API keys although the last server on this port required them
    #[arg(long)]
    pub allow_unauthenticated: bool,
}

/// Text that is never printed by accident. Parsing accepts anything, because clap repeats a value that it refuses.
#[derive(Clone)]
pub struct Secret(pub String);

impl FromStr for Secret {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(Self(text.into()))
    }
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(secret)")
    }
}

impl KeyArgs {
    /// An empty variable is no key.
    fn keys(&self) -> &[Secret] {
        let is_empty_variable = std::env::var_os(KEY_VARIABLE).is_some_and(|key| key.is_empty());
        if is_empty_variable && matches!(&self.api_key[..], [key] if key.0.is_empty()) { &[] } else { &self.api_key }
    }

    pub(crate) fn are_required(&self) -> bool {
        !self.keys().is_empty() || self.api_key_file.is_some()
    }

    /// Reads the files too, so that a fault is told once and before any download.
    pub async fn check(&self) -> Result<()> {
        if self.keys().len() < self.api_key.len() && self.api_key_file.is_none() {
            let message = format!("{KEY_VARIABLE} or --api-key is empty, which would leave the API open; give a key, or unset it");
            return Err(Exit::Usage.error(message));
        }
        let is_valid = |Secret(key): &Secret| {
            (1..=API_KEY_BYTES_MAX).contains(&key.len()) && key.bytes().all(|b| b.is_ascii_graphic()) && !key.starts_with('#')
        };
        if !self.keys().iter().all(is_valid) {
            let rule = format!("1 to {API_KEY_BYTES_MAX} printable ASCII characters without spaces, and does not start with '#'");
            return Err(Exit::Usage.error(format!("--api-key: a key has {rule}")));
        }
        if !self.keys().is_empty() && self.api_key_file.is_some() {
            return Err(Exit::Usage.error(format!("--api-key-file cannot be used with --api-key or {KEY_VARIABLE}")));
        }
        for (flag, path) in [("--api-key-file", &self.api_key_file), ("--admin-key-file", &self.admin_key_file)] {
            if let Some(path) = path {
                KeyFile::load(flag, path).await?;
            }
        }
        Ok(())
    }

    /// Writes the keys into `dir`, and returns the coordinators' flags.
    pub fn store(&self, dir: &Path) -> Result<Vec<String>> {
        remove(dir);
        let own = (!self.keys().is_empty()).then_some(dir.join(FILE));
        if let Some(path) = &own {
            let text: String = self.keys().iter().map(|Secret(key)| format!("{key}\n")).collect();
            let file = crate::private::options().write(true).create_new(true).open(path);
            file.and_then(|mut file| file.write_all(text.as_bytes())).with_context(|| path.display().to_string())?;
        }
        let api = flag("api-key-file", own.as_deref().or(self.api_key_file.as_deref()).map(Path::display));
        Ok(api.into_iter().chain(flag("admin-key-file", self.admin_key_file.as_deref().map(Path::display))).collect())
    }
}

pub fn remove(dir: &Path) {
    let _ = fs::remove_file(dir.join(FILE));
}

/// The first key of the cluster that runs in `dir`, if this user may read it.
pub fn stored(dir: &Path) -> Option<String> {
    fs::read_to_string(dir.join(FILE)).ok()?.lines().next().map(str::to_owned)
}
