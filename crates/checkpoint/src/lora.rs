//! LoRA adapters in PEFT's format: `adapter_config.json` and `adapter_model.safetensors` or `.bin`.
//!
//! An adapter adds `scale * B A x` to some of a model's matmuls (Hu et al., arXiv 2106.09685). Its tensors say which, and its
//! config gives each one's scale. `targets` maps them to the model's weights, and `base` to a rank's slices.

mod base;
mod config;
mod modules;
pub(crate) mod pickle;
mod targets;

use std::path::{Path, PathBuf};

use millrace_types::message::{Adapter, AdapterDigest};

pub use self::base::{EMBEDDING_KEY, LoraBase, LoraDelta};
use self::config::Config;
use self::modules::Module;
use crate::hub::{self, Files, Progress};
use crate::mapping::{MappedFile, read_small};
use crate::{CheckpointError, safetensors};

pub(crate) const CONFIG: &str = "adapter_config.json";
/// The first of these that exists is read.
pub(crate) const WEIGHTS: [&str; 2] = ["adapter_model.safetensors", "adapter_model.bin"];
/// The largest rank of any adapter.
pub const LORA_RANK_MAX: usize = 512;
const CONFIG_BYTES_MAX: u64 = 1 << 20;
/// Bytes of an adapter's name.
const NAME_BYTES_MAX: usize = millrace_types::limits::NAME_BYTES_MAX;

type Result<T> = std::result::Result<T, CheckpointError>;

/// An adapter's files, open and consistent with each other.
pub struct LoraAdapter {
    source: String,
    digest: AdapterDigest,
    file: MappedFile,
    modules: Vec<Module>,
    is_before_peft_0_19: bool,
}

impl LoraAdapter {
    /// The files of an adapter's directory that [`Self::open`] reads.
    pub fn files_in(directory: &Path) -> [PathBuf; 2] {
        let [plain, pickled] = WEIGHTS.map(|name| directory.join(name));
        let is_pickled = !plain.exists() && pickled.exists();
        [directory.join(CONFIG), if is_pickled { pickled } else { plain }]
    }

    /// Opens a directory, or a Hugging Face id after downloading it. Reads all of it for the digest.
    pub fn open(source: &str, progress: Progress<'_>) -> Result<Self> {
        let given = Path::new(source);
        let directory = hub::resolve(given, Files::Adapter, progress)?;
        std::fs::metadata(&directory).map_err(|error| CheckpointError::io(&directory, error))?;
        let source = match hub::snapshot_of(&directory).filter(|_| directory != given) {
            Some((repository, commit)) => format!("{repository}@{commit}"),
            None => std::path::absolute(given).map_err(|error| CheckpointError::io(given, error))?.display().to_string(),
        };
        let absent = |name: &str, hint: &str| CheckpointError::malformed(&directory, name, format!("is missing{hint}"));
        let text = if directory.is_dir() { read_small(&directory.join(CONFIG), CONFIG_BYTES_MAX)? } else { None };
        let text = text.ok_or_else(|| absent(CONFIG, "; an adapter is a directory that PEFT has saved"))?;
        let config = Config::read(&directory.join(CONFIG), &text)?;
        let [_, weights] = Self::files_in(&directory);
        let is_pickled = weights.ends_with(WEIGHTS[1]);
        let file = MappedFile::open(&weights)?;
        let tensors = if is_pickled { pickle::read(&file)? } else { safetensors::read_header(&file, 0)? };
        let modules = Module::all(file.path(), tensors, &config)?;
        let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 adapter v1");
        hasher.update(&(text.len() as u64).to_le_bytes()).update(&text).update(&file.lend(0..file.bytes().len()));
        let digest = AdapterDigest(*hasher.finalize().as_bytes());
        Ok(Self { source, digest, file, modules, is_before_peft_0_19: config.is_before_peft_0_19 })
    }

    /// How requests name it. Its source is an absolute path, or an id with its commit, so other processes find the same files.
    pub fn named(&self, name: &str) -> Adapter {
        Adapter::new(name.into(), self.source.clone(), self.digest)
    }

    /// The digest of both files.
    pub fn digest(&self) -> AdapterDigest {
        self.digest
    }

    /// Numbers in all its matrices.
    pub fn parameters(&self) -> usize {
        self.modules.iter().flat_map(|module| [&module.a, &module.b]).map(|slot| slot.shape.iter().product::<usize>()).sum()
    }

    /// The largest rank of its modules.
    pub fn rank(&self) -> usize {
        self.modules.iter().map(|module| module.rank).max().unwrap_or(0)
    }
}

/// One value of `--lora-modules`: `NAME=PATH`, or vLLM's JSON form with `name` and `path`.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize)]
pub struct LoraModule {
    /// What clients put in `model`.
    pub name: String,
    /// A directory or a Hugging Face id.
    pub path: String,
}

impl std::str::FromStr for LoraModule {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let module = match text.trim_start().starts_with('{') {
            true => serde_json::from_str(text).map_err(|error| format!("expected JSON with `name` and `path`: {error}"))?,
            false => text
                .split_once('=')
                .map(|(name, path)| Self { name: name.into(), path: path.into() })
                .ok_or("expected NAME=PATH")?,
        };
        Self::check_name(&module.name)?;
        if module.path.is_empty() { Err("the adapter's path is empty".into()) } else { Ok(module) }
    }
}

impl LoraModule {
    /// Refuses a name that cannot be listed in a metric's label, where commas separate adapters.
    pub fn check_name(name: &str) -> std::result::Result<(), String> {
        let is_plain = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.chars().any(|c| c == ',' || c.is_control());
        is_plain
            .then_some(())
            .ok_or(format!("an adapter's name has 1 to {NAME_BYTES_MAX} bytes, and no comma or control character"))
    }
}
