//! Reads the state directories of release 0.4.0, which have no `host.json`, no `model.json` and no record of their port.
//!
//! The next start in such a directory writes all three. Until then it is only read, since another server may hold its lock.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::port_guard::AUTH_MARK;
use super::restored::{LastModel, VERSION};
use crate::host::Host;
use crate::running;

/// A port that a server of 0.4.0 has left closed.
pub(crate) struct GuardedPort {
    pub dir: PathBuf,
    /// The file that stands in for the port's record.
    pub mark: PathBuf,
}

/// The default directories whose last server was of 0.4.0, and required keys on `port`.
pub(crate) fn guards_of(port: u16) -> Vec<GuardedPort> {
    let dirs = running::own_dirs().into_iter().filter(|dir| port_guarded_by(dir) == Some(port));
    dirs.map(|dir| GuardedPort { mark: dir.join(AUTH_MARK), dir }).collect()
}

/// Whether `path` is a [`GuardedPort::mark`].
pub(crate) fn is_mark(path: &Path) -> bool {
    path.ends_with(AUTH_MARK)
}

/// The port on which the last server in `dir` required keys, if that server was of 0.4.0.
pub(crate) fn port_guarded_by(dir: &Path) -> Option<u16> {
    if Host::last_in(dir).is_some() {
        return None;
    }
    fs::read_to_string(dir.join(AUTH_MARK)).ok()?.trim().parse().ok()
}

/// The last model of a directory that has recorded only its path. `fingerprint` is that of the model at `path`, which serves now.
pub(crate) fn last_model(last_path: &Path, path: &Path, fingerprint: &str) -> LastModel {
    // No model has the empty fingerprint.
    let fingerprint = if last_path == path { fingerprint } else { "" };
    LastModel { version: VERSION, fingerprint: fingerprint.into(), pins: BTreeMap::new(), is_guessed: true }
}
