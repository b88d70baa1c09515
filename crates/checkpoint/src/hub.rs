//! Models by their Hugging Face id: finds them in the standard cache, and downloads what is missing.
//!
//! The `hf-hub` crate is not used: its downloader has no timeouts, verifies no digest, gives up when another process holds a file for
//! five seconds, and fails on mirrors that send ETags only for HEAD requests.

mod cache;
mod cached;
mod client;
mod commit;
mod download;
mod gguf;
mod gguf_check;
mod headers;
mod partial;
pub mod peers;
mod requirements;
mod retry;
mod shared_blobs;
mod space;

use std::fmt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

pub(crate) use self::cache::snapshot_of;
pub use self::cached::{CachedModel, Removal};
pub use self::commit::Commit;
pub(crate) use self::commit::small_files;
use self::gguf::GgufModels;
pub use self::requirements::Requirements;

/// The Hub's own address.
pub const ENDPOINT: &str = "https://huggingface.co";

/// The file that marks a directory as filled by `millctl model pull`.
pub const PULL_MARKER: &str = ".millrace-pull";

/// Takes progress messages, one line at a time.
pub type Progress<'a> = &'a (dyn Fn(&str) + Sync);

type Result<T> = std::result::Result<T, HubError>;

/// The local path of a `--model` argument. An existing path is returned as it is, and so is anything that is no [`ModelId`],
/// except that a directory into which a GGUF model was pulled gives that file. An id is downloaded into the cache, with the settings of
/// [`Hub::from_env`].
///
/// # Errors
/// When the model is neither on the Hub nor in the cache, access is denied, or the download fails.
pub fn resolve(model: &Path, files: Files, progress: Progress<'_>) -> Result<PathBuf> {
    Hub::from_env().resolve(model, files, progress)
}

/// The course of one file's download, for [`Hub::observer`]. Several files are downloaded at once, each on its own thread.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// The transfer begins, or begins again.
    Started {
        /// The file's name in the repository.
        file: &'a str,
        /// What is there already.
        bytes: u64,
        /// Its size, if known.
        total_bytes: Option<u64>,
    },
    /// More has arrived.
    Received {
        /// What is there now.
        bytes: u64,
    },
    /// All has arrived, and is being compared with its digest.
    Verifying,
    /// The download is over.
    Ended {
        /// Whether the file is there.
        complete: bool,
    },
}

/// Which of a model's files are needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// Config, tokenizer and weights.
    All,
    /// Config and tokenizer. A GGUF model has them in one file with its weights.
    NoWeights,
    /// A LoRA adapter's config and weights.
    Adapter,
}

/// `ORG/NAME[:QUANTIZATION][@REVISION]`: a repository, and a branch, tag or commit of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelId {
    /// `ORG/NAME`, or `NAME` for the oldest repositories.
    pub repository: String,
    /// `main` unless another was given.
    pub revision: String,
    /// Selects a GGUF model by the end of its file's name, such as `Q4_K_M`. Without it, a repository that has no safetensors
    /// stands for the GGUF model that llama.cpp would take.
    pub quantization: Option<String>,
}

impl ModelId {
    /// The id that a `--model` argument stands for: `None` if the path exists or does not look like an id.
    pub fn of_missing_path(path: &Path) -> Option<Self> {
        let id: Self = path.to_str()?.parse().ok()?;
        let looks_like_id = id.repository.contains('/') && (id.quantization.is_some() || !id.repository.ends_with(".gguf"));
        (looks_like_id && path.symlink_metadata().is_err()).then_some(id)
    }

    /// The same repository at another revision.
    #[must_use]
    pub fn at(&self, revision: &str) -> Self {
        Self { revision: revision.into(), ..self.clone() }
    }

    /// The id without its revision.
    #[must_use]
    pub fn name(&self) -> String {
        self.quantization.iter().fold(self.repository.clone(), |name, quantization| format!("{name}:{quantization}"))
    }

    /// The name that clients use for the GGUF model that a `--model` argument names by its id. Its file has another.
    pub fn name_of_gguf(model: &Path) -> Option<String> {
        Self::of_missing_path(model).filter(|id| id.quantization.is_some()).map(|id| id.name())
    }

    /// The same for any id, once it has resolved to `path`. It need not have a quantization.
    pub fn name_of_file(model: &Path, path: &Path) -> Option<String> {
        Self::of_missing_path(model).filter(|_| path.is_file()).map(|id| id.name())
    }

    /// The id at the commit of `path`, which is in a snapshot of the cache.
    #[must_use]
    pub fn pinned_to(&self, path: &Path) -> Option<Self> {
        path.ancestors().find_map(snapshot_of).map(|(_, commit)| self.at(&commit))
    }

    /// What to open of the complete model in `dir`: the directory, or its GGUF file.
    ///
    /// # Errors
    /// `dir` lacks the GGUF file.
    pub fn path_in(&self, dir: &Path) -> Result<PathBuf> {
        let Some(quantization) = &self.quantization else {
            let has_config = dir.join(commit::CONFIG).exists();
            return Ok(default_gguf(dir).filter(|_| !has_config).unwrap_or_else(|| dir.into()));
        };
        Ok(dir.join(GgufModels::in_directory(dir).select(quantization)?))
    }

    /// The repository's directory in the cache.
    fn folder(&self) -> String {
        format!("models--{}", self.repository.replace('/', "--"))
    }

    /// Whether it is named as an EAGLE-3 head. Those may have pickled weights, and a config that is no model's.
    fn is_draft_head(&self) -> bool {
        self.repository.rsplit('/').next().is_some_and(|name| name.to_ascii_lowercase().replace(['-', '_'], "").contains("eagle3"))
    }

    /// The path of the revision's file list.
    fn listing_path(&self) -> String {
        format!("api/models/{}/revision/{}?blobs=true", self.repository, self.revision.replace('/', "%2F"))
    }
}

impl FromStr for ModelId {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let (repository, revision) = text.split_once('@').unwrap_or((text, "main"));
        let (repository, quantization) = repository.split_once(':').map_or((repository, None), |(name, own)| (name, Some(own)));
        if !repository.splitn(2, '/').chain(revision.split('/')).chain(quantization).all(is_plain) {
            return Err("expected ORG/NAME[:QUANTIZATION][@REVISION], such as openai-community/gpt2".into());
        }
        Ok(Self { repository: repository.into(), revision: revision.into(), quantization: quantization.map(str::to_owned) })
    }
}

/// Whether `name` is safe as one segment of a URL and of a path.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// `name` without what [`is_plain`] forbids.
fn plain(name: &str) -> String {
    name.trim_start_matches('.').replace(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c), "_")
}

/// Where the Hub and the cache are.
#[derive(Clone)]
pub struct Hub {
    /// The Hub or a mirror of it.
    pub endpoint: String,
    /// Access token for gated and private repositories.
    pub token: Option<String>,
    /// The cache directory; `None` without a home directory.
    pub cache: Option<PathBuf>,
    /// Whether only the cache is used.
    pub offline: bool,
    /// Gets the course of each download, which is then left out of the [`Progress`] lines.
    pub observer: Option<fn(Event<'_>)>,
    /// Gets the lines of [`Hub::commit`], which takes no [`Progress`].
    pub notify: Option<fn(&str)>,
    /// A model that does not meet them is refused before its weights are downloaded.
    pub requirements: Option<Requirements>,
}

impl Hub {
    /// Reads the environment variables of `huggingface_hub`, and the token that `hf auth login` stored.
    pub fn from_env() -> Self {
        let path = |name| variable(name).map(|path| expand_home(&path));
        let home = path("HF_HOME").or_else(|| Some(millrace_files::dirs::cache()?.join("huggingface")));
        let stored = || std::fs::read_to_string(path("HF_TOKEN_PATH").or_else(|| Some(home.as_ref()?.join("token")))?).ok();
        let stored = || if is_true(variable("HF_HUB_DISABLE_IMPLICIT_TOKEN")) { None } else { stored() };
        Self {
            endpoint: variable("HF_ENDPOINT").unwrap_or_else(|| ENDPOINT.into()),
            token: variable("HF_TOKEN").or_else(|| variable("HUGGING_FACE_HUB_TOKEN")).or_else(stored),
            cache: path("HF_HUB_CACHE").or_else(|| path("HUGGINGFACE_HUB_CACHE")).or_else(|| Some(home.as_ref()?.join("hub"))),
            offline: is_true(variable("HF_HUB_OFFLINE").or_else(|| variable("TRANSFORMERS_OFFLINE"))),
            observer: None,
            notify: None,
            requirements: None,
        }
    }

    /// With [`Self::requirements`].
    #[must_use]
    pub fn requiring(self, requirements: Requirements) -> Self {
        Self { requirements: Some(requirements), ..self }
    }

    /// [`resolve`] with these settings.
    ///
    /// # Errors
    /// As there.
    pub fn resolve(&self, model: &Path, files: Files, progress: Progress<'_>) -> Result<PathBuf> {
        let Some(id) = ModelId::of_missing_path(model) else {
            return Ok(model.join(PULL_MARKER).exists().then(|| only_gguf(model)).flatten().unwrap_or_else(|| model.into()));
        };
        // Some repositories have a config beside their GGUF files, and another program may have downloaded it.
        let needs_gguf = |dir: &Path| id.quantization.is_none() && files == Files::All && !commit::has_weights(dir);
        let path_in = |dir: PathBuf| default_gguf(&dir).filter(|_| needs_gguf(&dir)).map_or_else(|| id.path_in(&dir), Ok);
        self.snapshot(&id, files, progress).and_then(path_in).map_err(|error| match error.kind {
            HubErrorKind::Unsupported | HubErrorKind::Mismatch | HubErrorKind::NoSpace => error,
            _ => error.within("no such file or directory, and as a Hugging Face id"),
        })
    }

    fn root(&self) -> Result<PathBuf> {
        let no_home = || HubError::new(HubErrorKind::Settings, "there is no home directory for the cache; set HF_HOME");
        let root = self.cache.as_ref().ok_or_else(no_home)?;
        std::path::absolute(root).map_err(HubError::io(root))
    }
}

/// The GGUF model in `dir` that its repository stands for without a quantization.
fn default_gguf(dir: &Path) -> Option<PathBuf> {
    GgufModels::in_directory(dir).default_model().map(|name| dir.join(name))
}

/// The GGUF model in `dir`, if it has exactly one.
fn only_gguf(dir: &Path) -> Option<PathBuf> {
    match GgufModels::in_directory(dir).names() {
        [only] => Some(dir.join(only)),
        _ => None,
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_true(value: Option<String>) -> bool {
    value.is_some_and(|value| ["1", "on", "yes", "true"].contains(&value.to_ascii_lowercase().as_str()))
}

fn expand_home(path: &str) -> PathBuf {
    path.strip_prefix("~/").and_then(|rest| Some(std::env::home_dir()?.join(rest))).unwrap_or_else(|| path.into())
}

/// Runs `work` on a thread of its own, because the blocking HTTP client must not run inside an async runtime.
fn outside_runtime<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Why a model could not be fetched.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct HubError {
    kind: HubErrorKind,
    message: String,
    /// Another attempt would not help.
    is_final: bool,
}

/// The causes that callers treat differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubErrorKind {
    /// The endpoint or the token is malformed.
    Settings,
    /// The Hub refused access.
    Denied,
    /// There is no such repository, revision or file, or it is not cached in offline mode.
    NotFound,
    /// Anything else.
    Failed,
    /// Millrace cannot serve the model, or not with the ranks or adapters of the [`Requirements`].
    Unsupported,
    /// The model contradicts another of the [`Requirements`].
    Mismatch,
    /// Another process is downloading the files.
    Busy,
    /// The weights are larger than the free disk space or the memory.
    NoSpace,
}

impl HubError {
    /// Its cause.
    pub fn kind(&self) -> HubErrorKind {
        self.kind
    }

    fn new(kind: HubErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string(), is_final: false }
    }

    fn finally(self) -> Self {
        Self { is_final: true, ..self }
    }

    fn failed(message: impl fmt::Display) -> Self {
        Self::new(HubErrorKind::Failed, message)
    }

    fn io(path: &Path) -> impl Fn(std::io::Error) -> Self {
        move |error| Self::failed(format_args!("{}: {error}", path.display()))
    }

    fn within(self, context: impl fmt::Display) -> Self {
        Self { message: format!("{context}: {}", self.message), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_path_of_two_parts_is_an_id() {
        let id = |text: &str| ModelId::of_missing_path(text.as_ref()).map(|id| (id.repository, id.revision));
        assert_eq!(id("Qwen/Qwen3-0.6B"), Some(("Qwen/Qwen3-0.6B".into(), "main".into())));
        assert_eq!(id("org/model@refs/pr/1"), Some(("org/model".into(), "refs/pr/1".into())));
        let gguf = ModelId::of_missing_path("org/m-GGUF:Q4_K_M@v2".as_ref()).unwrap();
        assert_eq!((gguf.name().as_str(), gguf.revision.as_str()), ("org/m-GGUF:Q4_K_M", "v2"));
        for path in [
            "llama3.2:1b",
            "a/b:",
            "a/b:../c",
            "src/hub",
            "model",
            "/org/model",
            "./model",
            "../model",
            "a/b/c",
            "models/tiny.gguf",
            "org/model/",
            "a/b@..",
        ] {
            assert_eq!(id(path), None, "{path}");
        }
    }
}
