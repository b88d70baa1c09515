//! One copy of each n-gram table for all ranks of a host.
//!
//! The host's first rank makes the memory, and the ranks that it starts find its path in their environment.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::path::PathBuf;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::Weight;
use millrace_kernels::host_rows::SharedRows;
use parking_lot::Mutex;

use super::rows::RowFormat;

/// The memory that this process has made, by its [`variable`].
static OWN: Mutex<BTreeMap<String, SharedRows>> = Mutex::new(BTreeMap::new());

/// The environment variables that a new rank needs, beside those that it inherits.
pub(crate) fn rank_environment(checkpoint: &Checkpoint) -> io::Result<Vec<(String, PathBuf)>> {
    if checkpoint.config.ngram_embeddings.is_some() {
        for table in checkpoint.spec().ngram_tables().filter(|table| path(checkpoint, table).is_none()) {
            let row_bytes = RowFormat::of(checkpoint, table).map_err(io::Error::other)?.row_bytes();
            OWN.lock().insert(variable(checkpoint, table), SharedRows::new(table.shape[0], row_bytes)?);
        }
    }
    Ok(OWN.lock().iter().map(|(name, memory)| (name.clone(), memory.path())).collect())
}

/// `None` in a process that is its host's only rank.
pub(super) fn path(checkpoint: &Checkpoint, table: &Weight) -> Option<PathBuf> {
    let name = variable(checkpoint, table);
    OWN.lock().get(&name).map(SharedRows::path).or_else(|| std::env::var_os(&name).map(PathBuf::from))
}

fn variable(checkpoint: &Checkpoint, table: &Weight) -> String {
    let mut hasher = DefaultHasher::new();
    (checkpoint.path(), &table.name).hash(&mut hasher);
    format!("MILLRACE_INTERNAL_TABLE_{:X}", hasher.finish())
}
