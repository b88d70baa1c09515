//! One commit of a repository: which of its files Millrace reads, and in which order they are downloaded.
//!
//! A file gets its name only when it is complete, and `config.json` comes last, so an interrupted download does not open as a model.
//! The config is downloaded first, under another name, so that the model can be checked before its weights.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{BufReader, Read};
use std::path::Path;
use std::sync::{Mutex, OnceLock, PoisonError};

use serde::Deserialize;

use super::client::Client;
use super::download::Download;
use super::gguf::{self, GgufModels};
use super::{Files, Hub, HubError, ModelId, Progress, Result, is_plain, outside_runtime, space};

pub(super) const CONFIG: &str = "config.json";
const WEIGHTS: &str = "model.safetensors";
/// The config until the weights are there.
pub(super) const PENDING_CONFIG: &str = ".config.json.pending";
pub(super) const INDEX: &str = "model.safetensors.index.json";
const TOKENIZER: &str = "tokenizer.json";
const OPTIONAL: [&str; 12] = [
    "generation_config.json",
    "hf_quant_config.json",
    TOKENIZER,
    "tekken.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/tool_use.jinja",
    "preprocessor_config.json",
    "processor_config.json",
];
/// What sentence-transformers adds to an embedding model or a reranker.
const POOLING: [&str; 6] = [
    "modules.json",
    "1_Pooling/config.json",
    "1_LogitScore/config.json",
    "2_Normalize/config.json",
    "sentence_bert_config.json",
    "config_sentence_transformers.json",
];
/// Read only where there is no `tokenizer.json`.
const VOCABULARIES: [&str; 4] = ["vocab.json", "merges.txt", "tokenizer.model", "tiktoken.model"];
/// Weight files that are downloaded at once, as in `huggingface_hub`.
const PARALLEL_FILES_MAX: usize = 8;
const LISTING_BYTES_MAX: u64 = 64 << 20;

/// The file list of one commit.
pub struct Commit {
    pub(super) hub: Hub,
    /// With the commit as its revision, and with the quantization of a GGUF model also where none was named.
    pub(super) id: ModelId,
    files: Vec<HubFile>,
}

#[derive(Deserialize)]
struct Listing {
    sha: String,
    siblings: Vec<HubFile>,
}

/// Mirrors may leave out all but the name.
#[derive(Clone, Deserialize)]
pub(super) struct HubFile {
    #[serde(rename = "rfilename")]
    pub(super) name: String,
    pub(super) size: Option<u64>,
    #[serde(rename = "blobId")]
    pub(super) git_hash: Option<String>,
    pub(super) lfs: Option<Lfs>,
}

impl HubFile {
    /// Whether there is a file at `path` with the listed size.
    pub(super) fn is_at(&self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|found| self.size.is_none_or(|size| size == found.len()))
    }
}

#[derive(Clone, Deserialize)]
pub(super) struct Lfs {
    pub(super) sha256: String,
}

impl Hub {
    /// Asks which commit `id` names and which files it has.
    ///
    /// # Errors
    /// When the Hub refuses or cannot be reached, or the repository holds no model, or no GGUF model of that quantization.
    pub fn commit(&self, id: &ModelId) -> Result<Commit> {
        self.list(id, Files::All, Some(&|line: &str| self.notify.iter().for_each(|notify| notify(line))))
    }

    /// With `waiting`, which gets the reasons, it waits out rate limits and brief errors.
    pub(super) fn list(&self, id: &ModelId, needed: Files, waiting: Option<Progress<'_>>) -> Result<Commit> {
        if self.offline {
            return Err(HubError::failed("TRANSFORMERS_OFFLINE or HF_HUB_OFFLINE is set"));
        }
        let Listing { sha, siblings: files } = outside_runtime(|| {
            let response = Client::new(self, id, waiting)?.get(&id.listing_path(), 0)?;
            let listing = serde_json::from_reader(BufReader::new(response.take(LISTING_BYTES_MAX)));
            listing.map_err(|error| HubError::failed(format_args!("reading the file list from {}: {error}", self.endpoint)))
        })?;
        if !is_plain(&sha) {
            return Err(HubError::failed(format_args!("{sha:?} is not a commit")));
        }
        let mut commit = Commit { hub: self.clone(), id: id.at(&sha), files };
        match (&id.quantization, needed) {
            (None, Files::Adapter) => return Ok(commit),
            (Some(_), Files::Adapter) => return Err(HubError::failed("LoRA adapters are not read from GGUF files")),
            (Some(quantization), _) => return commit.gguf_files(quantization).map(|_| commit),
            (None, _) => {}
        }
        if commit.single_weights().is_none() && commit.file(INDEX).is_none() {
            let ggufs = commit.ggufs();
            if let Some(name) = ggufs.default_model() {
                let quantization = ggufs.label(name);
                commit.id.quantization = Some(quantization.into());
                return commit.gguf_files(quantization).map(|_| commit);
            }
            let found = crate::misplaced::other_weights(commit.files.iter().map(|file| file.name.as_str()));
            let found = found.map(|found| format!(", but {found}")).unwrap_or_default();
            return Err(HubError::failed(format_args!("the repository has neither {WEIGHTS} nor {INDEX}{found}")));
        }
        commit.file(CONFIG).ok_or_else(|| HubError::failed(format_args!("the repository has no {CONFIG}")))?;
        Ok(commit)
    }
}

impl Commit {
    /// Its hash.
    pub fn hash(&self) -> &str {
        &self.id.revision
    }

    /// Downloads the files that `dir` lacks. Other processes may download the same commit there.
    ///
    /// # Errors
    /// When a download fails or does not match its size or digest.
    pub fn download_into(&self, dir: &Path, files: Files, progress: Progress<'_>) -> Result<()> {
        self.each_missing(dir, files, progress, |download, name| {
            let complete = dir.join(name);
            complete.parent().map_or(Ok(()), fs::create_dir_all).map_err(HubError::io(&complete))?;
            download.save(&dir.join(format!(".{}.part", download.file.name.replace('/', "-"))), &complete)
        })
    }

    /// Calls `fetch` for each needed file that `dir` lacks. It must put the file there, under the name that it is given.
    pub(super) fn each_missing(
        &self,
        dir: &Path,
        files: Files,
        progress: Progress<'_>,
        fetch: impl Fn(Download<'_>, &str) -> Result<()> + Sync,
    ) -> Result<()> {
        outside_runtime(|| {
            let client = &Client::new(&self.hub, &self.id, Some(progress))?;
            let save = |client: &Client<'_>, name: &str, saved_as: &str| {
                let file = self.file(name).ok_or_else(|| HubError::failed("not in the repository"))?;
                if file.is_at(&dir.join(name)) || file.is_at(&dir.join(saved_as)) {
                    return Ok(());
                }
                let path = format!("{}/resolve/{}/{name}", self.id.repository, self.hash());
                fetch(Download { client, path, file: file.clone(), progress, observer: self.hub.observer }, saved_as)
            };
            let one = |name: &str| save(client, name, name).map_err(|error| error.within(name));
            // A client has one thread, and may have only one connection.
            let large = |name: &str| save(&Client::new(&self.hub, &self.id, Some(progress))?, name, name);
            let all_large = |names: Vec<&str>| {
                let files: Vec<&HubFile> = names.iter().filter_map(|name| self.file(name)).collect();
                space::check(dir, &files, self.hub.requirements.as_ref())?;
                let missing = names.into_iter().filter(|name| !self.file(name).is_some_and(|file| file.is_at(&dir.join(name))));
                in_parallel(missing.collect(), |name| large(name).map_err(|error| error.within(name)))
            };
            if let Some(quantization) = &self.id.quantization {
                let names = self.gguf_files(quantization)?;
                if !names.iter().all(|name| self.file(name).is_some_and(|file| file.is_at(&dir.join(name)))) {
                    self.check_gguf(client, &names[0], progress)?;
                }
                return all_large(names.iter().map(String::as_str).collect());
            }
            if files == Files::Adapter {
                let weights = crate::lora::WEIGHTS.into_iter().find(|name| self.file(name).is_some());
                let chat_format =
                    ["chat_template.jinja", "tokenizer_config.json"].into_iter().filter(|name| self.file(name).is_some());
                return chat_format.chain([weights.unwrap_or(crate::lora::WEIGHTS[0]), crate::lora::CONFIG]).try_for_each(one);
            }
            save(client, CONFIG, PENDING_CONFIG).map_err(|error| error.within(CONFIG))?;
            let vocabularies = VOCABULARIES.into_iter().filter(|_| self.file(TOKENIZER).is_none());
            let optional = OPTIONAL.into_iter().chain(POOLING).chain(vocabularies).chain([crate::lora::CONFIG]);
            let mut small = optional.filter(|name| self.file(name).is_some());
            small.try_for_each(one)?;
            if files == Files::All {
                let single = self.single_weights();
                let index = if single.is_some() { Index::default() } else { one(INDEX).and_then(|()| Index::read(dir))? };
                let weights = single.map_or_else(|| index.shards(), |name| [name].into());
                self.check(dir, &weights, &index, progress)?;
                all_large(weights.into_iter().collect())?;
            }
            self.name_config(dir)
        })
    }

    pub(super) fn ggufs(&self) -> GgufModels {
        GgufModels::among(self.files.iter().map(|file| file.name.as_str()))
    }

    fn gguf_files(&self, quantization: &str) -> Result<Vec<String>> {
        let names = gguf::parts(self.ggufs().select(quantization)?);
        match names.iter().find(|name| self.file(name).is_none()) {
            Some(absent) => Err(HubError::failed("not in the repository").within(absent)),
            None => Ok(names),
        }
    }

    /// The file with all weights, unless there are shards.
    pub(super) fn single_weights(&self) -> Option<&'static str> {
        let pickled = (self.id.is_draft_head() && self.file(INDEX).is_none()).then_some(crate::draft_head::PICKLED_WEIGHTS);
        [WEIGHTS].into_iter().chain(pickled).find(|name| self.file(name).is_some())
    }

    /// Refuses a model before any of its `weights` is downloaded.
    fn check(&self, dir: &Path, weights: &BTreeSet<&str>, index: &Index, progress: Progress<'_>) -> Result<()> {
        if let Some(absent) = weights.iter().find(|name| self.file(name).is_none()) {
            return Err(HubError::failed("not in the repository").within(absent));
        }
        let is_missing = |name: &&str| self.file(name).is_some_and(|file| !file.is_at(&dir.join(name)));
        let is_due = !self.id.is_draft_head() && weights.iter().any(is_missing);
        let Some(requirements) = self.hub.requirements.as_ref().filter(|_| is_due) else { return Ok(()) };
        // Another process may give the config its name at any time.
        let config = fs::read(dir.join(PENDING_CONFIG)).or_else(|_| fs::read(dir.join(CONFIG))).map_err(HubError::io(dir))?;
        let tensors: Vec<String> = index.weight_map.keys().cloned().collect();
        // The error names the file, so the user should find it.
        requirements.check_download(dir, &config, &tensors, progress).inspect_err(|_| drop(self.name_config(dir)))
    }

    fn name_config(&self, dir: &Path) -> Result<()> {
        let config = dir.join(CONFIG);
        match fs::rename(dir.join(PENDING_CONFIG), &config) {
            Err(error) if !self.file(CONFIG).is_some_and(|file| file.is_at(&config)) => Err(HubError::io(&config)(error)),
            _ => Ok(()),
        }
    }

    pub(super) fn file(&self, name: &str) -> Option<&HubFile> {
        self.files.iter().find(|file| file.name == name)
    }
}

/// Every file besides the weights that Millrace may read of a model's directory.
pub(crate) fn small_files() -> impl Iterator<Item = &'static str> {
    [CONFIG, INDEX].into_iter().chain(OPTIONAL).chain(POOLING).chain(VOCABULARIES)
}

/// After a failure no further download begins, and those that run are finished.
pub(super) fn in_parallel(names: Vec<&str>, download: impl Fn(&str) -> Result<()> + Sync) -> Result<()> {
    let (threads, queue, failure) = (names.len().min(PARALLEL_FILES_MAX), Mutex::new(names.into_iter()), OnceLock::new());
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next().filter(|_| failure.get().is_none());
    let work = || std::iter::from_fn(next).try_for_each(&download).map_err(|error| failure.set(error));
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    failure.into_inner().map_or(Ok(()), Err)
}

/// Whether `dir` has all weight files.
pub(super) fn has_weights(dir: &Path) -> bool {
    dir.join(WEIGHTS).exists() || Index::read(dir).is_ok_and(|index| index.shards().iter().all(|shard| dir.join(shard).exists()))
}

/// The shard of each tensor.
#[derive(Default, Deserialize)]
pub(super) struct Index {
    weight_map: BTreeMap<String, String>,
}

impl Index {
    fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(INDEX);
        Self::parse(&fs::read(&path).map_err(HubError::io(&path))?)
    }

    pub(super) fn parse(json: &[u8]) -> Result<Self> {
        let index: Self = crate::python_json::parse(json).map_err(|error| HubError::failed(error).within(INDEX))?;
        match index.weight_map.values().find(|name| !is_plain(name)) {
            Some(name) => Err(HubError::failed(format_args!("{INDEX}: {name:?} is not a plain file name"))),
            None => Ok(index),
        }
    }

    /// The files that it names. Some repositories hold a second copy of the weights under other names.
    pub(super) fn shards(&self) -> BTreeSet<&str> {
        self.weight_map.values().map(String::as_str).collect()
    }
}
