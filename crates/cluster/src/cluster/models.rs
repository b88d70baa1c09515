//! The models that operators have added and removed at run time.
//!
//! The state has the config and tokenizer of each added model. So a new replica, a learner and a restored cluster serve it without
//! a shared volume or a download. Those files are larger than a log entry, and arrive in pieces before the model does.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use millrace_types::limits::NAME_BYTES_MAX;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Answer, Cluster, PolicyAnswer, PolicyError};

/// Added models, and names of removed ones.
const MODELS_MAX: usize = 256;
/// The packed files of one model, and of all.
pub const FILES_BYTES_MAX: usize = 32 << 20;
const ALL_FILES_BYTES_MAX: usize = 256 << 20;
/// One piece of them, which fits into a log entry.
pub const PIECE_BYTES: usize = 512 << 10;
/// Files that no model has yet. A further upload replaces the oldest.
const UPLOADS_MAX: usize = 4;
const SOURCE_BYTES_MAX: usize = 4096;
const TEMPLATE_BYTES_MAX: usize = 256 << 10;

/// The BLAKE3 hash of a model's packed files.
pub type FilesDigest = [u8; 32];

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AddedModel {
    pub name: String,
    pub files: FilesDigest,
    /// As the flags of these names take them.
    pub dtype: String,
    pub kv_dtype: String,
    pub block_tokens: u16,
    pub max_model_len: Option<u32>,
    pub chat_template: Option<String>,
    /// Where a node finds the weights: a Hugging Face id, or a path on the machine that added it.
    pub source: String,
    /// `millctl serve` runs a node for it.
    pub has_local_node: bool,
}

/// How the served models differ from those on the coordinators' command lines.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelSet {
    /// Oldest first.
    pub added: Vec<AddedModel>,
    /// The models of command lines that are not served. A coordinator that restarts must not bring one back.
    pub removed: Vec<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum ModelChange {
    /// A piece of packed files. One that the state has already changes nothing.
    Upload { files: FilesDigest, offset: u64, bytes: Vec<u8> },
    /// The same model again changes nothing, and another of its name is refused.
    Add(AddedModel),
    /// Also deletes its adapters and its choice of weights.
    Remove { name: String, is_on_command_line: bool },
    /// Serves a removed model of the command lines again.
    Restore { name: String },
}

/// A copy shares the files.
#[derive(Clone, Debug, Default)]
pub(super) struct Models {
    pub set: ModelSet,
    /// Oldest first, with the uploads that are not complete.
    files: Vec<(FilesDigest, Arc<Vec<u8>>)>,
}

/// [`Models`] as they are written.
#[derive(Archive, Serialize, Deserialize, Default)]
pub(super) struct ModelsImage {
    set: ModelSet,
    files: Vec<(FilesDigest, Vec<u8>)>,
}

impl AddedModel {
    fn is_bounded(&self) -> bool {
        let has_names = [&self.name, &self.dtype, &self.kv_dtype].iter().all(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        let has_short_template = self.chat_template.as_ref().is_none_or(|template| template.len() <= TEMPLATE_BYTES_MAX);
        has_names && has_short_template && self.source.len() <= SOURCE_BYTES_MAX
    }

    /// Whether gateways serve both alike, wherever their nodes are.
    #[must_use]
    pub fn is_served_as(&self, other: &Self) -> bool {
        *self == Self { source: self.source.clone(), has_local_node: self.has_local_node, ..other.clone() }
    }
}

impl ModelSet {
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&AddedModel> {
        self.added.iter().find(|model| model.name == name)
    }

    fn uses(&self, files: &FilesDigest) -> bool {
        self.added.iter().any(|model| model.files == *files)
    }
}

impl Models {
    pub fn image(&self) -> ModelsImage {
        ModelsImage { set: self.set.clone(), files: self.files.iter().map(|(digest, bytes)| (*digest, bytes.to_vec())).collect() }
    }

    pub fn restore(image: ModelsImage) -> Self {
        Self { set: image.set, files: image.files.into_iter().map(|(digest, bytes)| (digest, Arc::new(bytes))).collect() }
    }

    pub fn validate(&self) -> Result<(), &'static str> {
        let is_sound = |model: &AddedModel| model.is_bounded() && self.files_of(&model.files).is_some();
        let is_bounded = self.set.added.len().max(self.set.removed.len()) <= MODELS_MAX;
        if is_bounded && self.set.added.iter().all(is_sound) { Ok(()) } else { Err("the models are over a limit, or lack files") }
    }

    fn files_of(&self, digest: &FilesDigest) -> Option<&Arc<Vec<u8>>> {
        self.files.iter().find(|(own, _)| own == digest).map(|(_, bytes)| bytes)
    }

    fn upload(&mut self, digest: FilesDigest, offset: u64, piece: &[u8]) -> Result<(), PolicyError> {
        let held_bytes = self.files_of(&digest).map_or(0, |bytes| bytes.len());
        if offset < held_bytes as u64 || self.set.uses(&digest) {
            return Ok(());
        }
        if offset > held_bytes as u64 {
            return Err(PolicyError::Conflict("other uploads have replaced the model's files; add it again".into()));
        }
        if held_bytes + piece.len() > FILES_BYTES_MAX {
            return Err(PolicyError::Invalid(format!(
                "a model's config and tokenizer may have {} MiB, packed",
                FILES_BYTES_MAX >> 20
            )));
        }

        if self.files_of(&digest).is_none() {
            let uploads = Vec::from_iter(self.files.iter().map(|(own, _)| *own).filter(|own| !self.set.uses(own)));
            if uploads.len() >= UPLOADS_MAX {
                self.files.retain(|(own, _)| *own != uploads[0]);
            }
            self.files.push((digest, Arc::default()));
        }
        let (_, bytes) = self.files.iter_mut().find(|(own, _)| *own == digest).expect("it was there, or has just been added");
        Arc::make_mut(bytes).extend_from_slice(piece);
        Ok(())
    }

    fn add(&mut self, model: &AddedModel) -> Result<(), PolicyError> {
        if !model.is_bounded() {
            return Err(PolicyError::Invalid(format!(
                "a model's name has 1 to {NAME_BYTES_MAX} bytes, its path at most {SOURCE_BYTES_MAX}, and its chat template at most \
                 {TEMPLATE_BYTES_MAX}"
            )));
        }
        match self.set.named(&model.name) {
            Some(known) if known.is_served_as(model) => return Ok(()),
            Some(_) => return Err(PolicyError::Conflict(format!("another model is named {:?}; remove it first", model.name))),
            None => {}
        }

        let is_complete = self.files_of(&model.files).is_some_and(|bytes| *blake3::hash(bytes).as_bytes() == model.files);
        if !is_complete {
            return Err(PolicyError::Conflict("the model's files have not all arrived; add it again".into()));
        }
        let kept = self.files.iter().filter(|(digest, _)| self.set.uses(digest) || *digest == model.files);
        if self.set.added.len() >= MODELS_MAX || kept.map(|(_, bytes)| bytes.len()).sum::<usize>() > ALL_FILES_BYTES_MAX {
            let mib = ALL_FILES_BYTES_MAX >> 20;
            return Err(PolicyError::Full(format!("at most {MODELS_MAX} models with {mib} MiB of tokenizers can be added")));
        }
        self.set.added.push(model.clone());
        Ok(())
    }

    fn remove(&mut self, name: &str, is_on_command_line: bool) -> Result<(), PolicyError> {
        if name.len() > NAME_BYTES_MAX || !is_on_command_line && self.set.named(name).is_none() {
            return Err(PolicyError::NotFound(format!("no model {name:?}")));
        }

        if let Some(files) = self.set.named(name).map(|model| model.files) {
            self.set.added.retain(|model| model.name != name);
            self.files.retain(|(digest, _)| *digest != files || self.set.uses(digest));
        }
        if is_on_command_line {
            self.set.removed.retain(|removed| removed != name);
            self.set.removed.truncate(MODELS_MAX - 1);
            self.set.removed.insert(0, name.into());
        }
        Ok(())
    }
}

impl Cluster {
    #[must_use]
    pub const fn model_set(&self) -> &ModelSet {
        &self.models.set
    }

    /// The packed files with this digest, as far as they have arrived.
    #[must_use]
    pub fn model_files(&self, digest: &FilesDigest) -> Option<Arc<Vec<u8>>> {
        self.models.files_of(digest).cloned()
    }

    pub(super) fn change_models(&mut self, change: &ModelChange) -> Answer {
        let changed = match change {
            ModelChange::Upload { files, offset, bytes } => self.models.upload(*files, *offset, bytes),
            ModelChange::Add(model) => self.models.add(model),
            ModelChange::Remove { name, is_on_command_line } => self.remove_model(name, *is_on_command_line),
            ModelChange::Restore { name } => {
                self.models.set.removed.retain(|removed| removed != name);
                Ok(())
            }
        };
        Answer::Policy(changed.map_or_else(PolicyAnswer::Refused, |()| PolicyAnswer::Done))
    }

    /// A later model of this name may be quite another one, so it inherits nothing.
    fn remove_model(&mut self, name: &str, is_on_command_line: bool) -> Result<(), PolicyError> {
        self.models.remove(name, is_on_command_line)?;
        self.remove_adapters(|adapter| adapter.model == name);
        self.forget_weights_of(name);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use millrace_types::message::{Adapter, AdapterDigest};

    use super::*;
    use crate::cluster::{AdapterChange, Entry, RegisteredAdapter};

    fn change(cluster: &mut Cluster, change: ModelChange) -> Result<(), PolicyError> {
        let answer = cluster.apply_entry(cluster.applied() + 1, &Entry::Models(change));
        cluster.check();
        if let Answer::Policy(PolicyAnswer::Refused(error)) = answer { Err(error) } else { Ok(()) }
    }

    fn model(name: &str, files: &[u8]) -> AddedModel {
        let files = *blake3::hash(files).as_bytes();
        AddedModel { name: name.into(), files, dtype: "bf16".into(), kv_dtype: "bf16".into(), ..AddedModel::default() }
    }

    fn upload(cluster: &mut Cluster, files: &[u8], piece: core::ops::Range<usize>) -> Result<(), PolicyError> {
        let digest = *blake3::hash(files).as_bytes();
        change(cluster, ModelChange::Upload { files: digest, offset: piece.start as u64, bytes: files[piece].to_vec() })
    }

    #[test]
    fn a_model_needs_all_its_files_and_survives_a_snapshot_between_their_pieces() {
        let mut cluster = Cluster::new();
        upload(&mut cluster, b"abcdef", 0..3).unwrap();
        assert!(change(&mut cluster, ModelChange::Add(model("m", b"abcdef"))).is_err());

        let mut cluster = Cluster::restore(&cluster.snapshot()).unwrap();
        for piece in [0..3, 3..6, 3..6] {
            upload(&mut cluster, b"abcdef", piece).unwrap();
        }
        for _ in 0..2 {
            change(&mut cluster, ModelChange::Add(model("m", b"abcdef"))).unwrap();
        }
        let other = AddedModel { block_tokens: 32, ..model("m", b"abcdef") };
        assert!(matches!(change(&mut cluster, ModelChange::Add(other)), Err(PolicyError::Conflict(_))));

        let restored = Cluster::restore(&cluster.snapshot()).unwrap();
        assert_eq!(restored.model_set().added, [model("m", b"abcdef")]);
        assert_eq!(restored.model_files(&model("m", b"abcdef").files).unwrap()[..], b"abcdef"[..]);
        assert_eq!(restored.checksum(), cluster.checksum());
    }

    #[test]
    fn a_stored_snapshot_has_its_models() {
        extern crate std;
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/stored/model-set-1.snapshot");
        let cluster = Cluster::restore(&std::fs::read(file).unwrap()).unwrap();
        assert_eq!(*cluster.model_set(), ModelSet { added: vec![model("m", b"abcdef")], removed: vec!["old".into()] });
        assert_eq!(cluster.model_files(&model("m", b"abcdef").files).unwrap()[..], b"abcdef"[..]);
    }

    #[test]
    fn a_removal_deletes_the_adapters_and_the_files_that_no_other_model_has() {
        let mut cluster = Cluster::new();
        upload(&mut cluster, b"files", 0..5).unwrap();
        for name in ["a", "b"] {
            change(&mut cluster, ModelChange::Add(model(name, b"files"))).unwrap();
            let adapter = Adapter::new(format!("sql-{name}"), "/sql".into(), AdapterDigest([7; 32]));
            let entry = Entry::Adapters(AdapterChange::Add(RegisteredAdapter::new(None, name.into(), adapter)));
            cluster.apply_entry(cluster.applied() + 1, &entry);
        }

        let remove = |name: &str| ModelChange::Remove { name: name.into(), is_on_command_line: false };
        change(&mut cluster, remove("a")).unwrap();
        assert_eq!(Vec::from_iter(cluster.adapters().iter().map(|adapter| adapter.model.as_str())), ["b"]);
        assert!(cluster.model_files(&model("b", b"files").files).is_some());

        change(&mut cluster, remove("b")).unwrap();
        assert!(cluster.model_files(&model("b", b"files").files).is_none());
        assert!(matches!(change(&mut cluster, remove("b")), Err(PolicyError::NotFound(_))));
        assert_eq!(*cluster.model_set(), ModelSet::default());
    }

    #[test]
    fn abandoned_uploads_are_bounded_and_push_out_no_model() {
        let mut cluster = Cluster::new();
        upload(&mut cluster, b"kept", 0..4).unwrap();
        change(&mut cluster, ModelChange::Add(model("m", b"kept"))).unwrap();
        for number in 0..20 {
            upload(&mut cluster, &[number, 0], 0..1).unwrap();
        }
        assert_eq!(cluster.models.files.len(), UPLOADS_MAX + 1);
        assert!(matches!(upload(&mut cluster, &[0, 0], 1..2), Err(PolicyError::Conflict(_))));

        let large = vec![0; FILES_BYTES_MAX + 1];
        assert!(matches!(upload(&mut cluster, &large, 0..large.len()), Err(PolicyError::Invalid(_))));
    }
}
