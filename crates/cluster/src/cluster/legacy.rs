//! What older releases stored: one reader for each format, which converts to the current types as it reads, and the rules that a
//! replay of their entries needs. Nothing here is written, and nothing else in the crate knows these formats.
//!
//! | Stored | Format | Cluster versions | Reader |
//! |---|---|---|---|
//! | Log entry | 4 | 2 | [`entry_4`] |
//! | Log entry | 5 | 3 to 7 | [`entry_5`] |
//! | Snapshot | 5, 6, 7, 9, 10 | 2, 3, 4, 6, 7 | [`snapshot`] |

mod entry_4;
mod entry_5;
mod rules;
mod settings;
mod snapshot;
mod usage;

pub(super) use self::entry_4::FORMAT as OLDEST_ENTRY_FORMAT;
pub(super) use self::rules::{awaits_upgrade, replay, upgrade};
pub(super) use self::snapshot::{OLDEST_FORMAT as OLDEST_SNAPSHOT_FORMAT, read as read_snapshot};
use super::{CodecError, Entry, UnreadableEntry};

/// Reads an entry that is not in the current format.
pub(super) fn read_entry(bytes: &[u8]) -> Result<Entry, UnreadableEntry> {
    match bytes {
        [entry_4::FORMAT, archive @ ..] => Ok(entry_4::read(archive)?),
        [entry_5::FORMAT, ..] => entry_5::read(bytes),
        _ => Err(CodecError::Version { got: bytes.first().copied() }.into()),
    }
}
