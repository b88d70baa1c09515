//! The identity of this machine, for state in a home directory that several machines share.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The file in a state directory that names the host that used it last.
const FILE: &str = "host.json";

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    /// The host name, with only characters that suit a file name.
    pub name: String,
    /// Survives a change of the host name. Containers often have none, and cloned machines may have the same.
    pub machine_id: String,
}

impl Host {
    pub fn this() -> Self {
        let name = line_of("/proc/sys/kernel/hostname").replace(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c), "_");
        Self { name, machine_id: line_of("/etc/machine-id") }
    }

    /// The host that used `dir` last, if it is recorded.
    pub(crate) fn last_in(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(FILE)).ok()?).ok()
    }

    /// Records that this host uses `dir`. The caller holds its lock.
    pub(crate) fn record_in(&self, dir: &Path) -> Result<()> {
        let path = dir.join(FILE);
        fs::write(&path, serde_json::to_vec(self)?).with_context(|| path.display().to_string())
    }
}

/// The content of a file of one line; empty if it cannot be read.
pub(crate) fn line_of(path: &str) -> String {
    fs::read_to_string(path).unwrap_or_default().trim().to_owned()
}
