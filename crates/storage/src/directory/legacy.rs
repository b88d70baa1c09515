//! Legacy records: those that releases up to 0.4.0 left on shared storage, without noting their weight format.
//!
//! Any format may have written them, so every format reads them, as in those releases. They share the usual directories with the
//! records of the first format that was noted, and differ from those only in being older than its note. A disk keeps
//! only one format, so there the first one adopts them.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use millrace_scheduler::tier::{Key, Medium};

use super::{Directory, names};
use crate::file_system::unless_full;
use crate::formats::Kind;

/// Beside a model's note, a directory with this extension says that the model has no legacy records.
const FRESH: &str = "fresh";

impl Directory {
    /// Notes that nothing is stored for the model yet, if that is so. Its formats then stay apart whatever the files' times are.
    pub(super) fn note_if_fresh(&self, note: &Path) -> io::Result<()> {
        if self.medium == Medium::Disk {
            return Ok(());
        }
        if self.fs.exists(note) || self.formats.all().any(|kind| self.fs.exists(&self.usual_model(kind))) {
            return Ok(());
        }
        unless_full(self.fs.make_directory(&note.with_extension(FRESH)))
    }

    /// Lets a format that has its own directories read the records from before the note, which names the `formats` that came first.
    pub(super) fn use_legacy_records(&self, note: &Path, formats: &[String]) -> io::Result<()> {
        if self.medium == Medium::Shared
            && let Some(first) = formats.first()
            && !self.fs.exists(&note.with_extension(FRESH))
        {
            let noted = self.fs.metadata(&note.join(first))?.modified;
            self.legacy_before.get_or_init(|| noted);
        }
        Ok(())
    }

    /// Gives the group write access to the directories that earlier releases made under the usual umask.
    pub(super) fn repair_modes(&self) {
        let mut directories = vec![self.root().to_owned()];
        directories.extend(self.fs.subdirectories(self.root()).unwrap_or_default());
        for model in self.all_models().unwrap_or_default() {
            directories.extend(self.fs.subdirectories(&model).unwrap_or_default());
        }
        for directory in directories {
            self.fs.repair_mode(&directory);
        }
    }

    /// The path of this format's own file, unless only a legacy one exists. `path_in` gives the path within a kind's directory.
    pub(super) fn own_or_legacy(&self, kind: &Kind, path_in: impl Fn(&Path) -> PathBuf) -> PathBuf {
        let own = path_in(&self.model(kind));
        let Some(noted) = self.legacy_before.get().filter(|_| !self.fs.exists(&own)) else { return own };
        let usual = path_in(&self.usual_model(kind));
        let is_legacy = self.fs.metadata(&usual).is_ok_and(|file| file.modified < *noted || self.was_created_before_note(&usual));
        if is_legacy { usual } else { own }
    }

    pub(super) fn is_legacy(&self, kind: &Kind, key: &Key) -> bool {
        self.file(kind, key) != self.own_file(kind, key)
    }

    /// Moves a file's stamp forward, unless only the old stamp shows that it is a legacy record.
    pub(super) fn stamp(&self, kind: &Kind, key: &Key, until: SystemTime) -> io::Result<()> {
        let path = self.file(kind, key);
        if path != self.own_file(kind, key) && !self.was_created_before_note(&path) {
            return Ok(());
        }
        self.fs.stamp(&path, until, self.now())
    }

    /// The path under which this format writes the file that is named after `key`.
    pub(super) fn own_file(&self, kind: &Kind, key: &Key) -> PathBuf {
        names::record_path(&self.model(kind), key)
    }

    /// The directory in which the first format and all older releases have a kind's records.
    pub(super) fn usual_model(&self, kind: &Kind) -> PathBuf {
        self.root().join(&kind.directory)
    }

    fn was_created_before_note(&self, path: &Path) -> bool {
        self.fs.created(path).zip(self.legacy_before.get()).is_some_and(|(created, noted)| created < *noted)
    }
}
