//! Snapshot formats 5 to 10. The format is the cluster version plus 3, and it decides which archives come before the blocks.

use super::{settings, usage};
use crate::cluster::codec::from_archive;
use crate::cluster::snapshot::{Parts, take_archive};
use crate::cluster::{Cluster, ClusterVersion, CodecError};

pub(in crate::cluster) const OLDEST_FORMAT: u8 = 5;
const NEWEST_FORMAT: u8 = 10;
const FORMAT_OFFSET: u8 = 3;
/// Set in the length of the first archive if the archive of quotas and evictions follows it.
const WITH_STORAGE: u32 = 1 << 31;

pub(in crate::cluster) fn read(bytes: &[u8]) -> Result<Cluster, CodecError> {
    let [format @ OLDEST_FORMAT..=NEWEST_FORMAT, rest @ ..] = bytes else {
        return Err(CodecError::Version { got: bytes.first().copied() });
    };
    let version = format - FORMAT_OFFSET;

    let (len, rest) = rest.split_first_chunk().ok_or(CodecError::Malformed)?;
    let len = u32::from_le_bytes(*len);
    let (image, mut rest) = rest.split_at_checked((len & !WITH_STORAGE) as usize).ok_or(CodecError::Malformed)?;

    let mut parts = Parts {
        version: ClusterVersion(version),
        image: from_archive(image)?,
        storage: Default::default(),
        settings: Default::default(),
        adapters: Default::default(),
        choices: Default::default(),
        usage: Default::default(),
        models: Default::default(),
    };
    if len & WITH_STORAGE != 0 {
        parts.storage = from_archive(take_archive(&mut rest)?)?;
    }
    if version >= 4 {
        parts.settings = from_archive(take_archive(&mut rest)?)?;
        parts.adapters = from_archive(take_archive(&mut rest)?)?;
    }
    if version >= 6 {
        parts.choices = from_archive(take_archive(&mut rest)?)?;
    }
    if version >= 7 {
        let ledger: usage::LedgerImage = from_archive(take_archive(&mut rest)?)?;
        parts.usage = ledger.convert();
    }

    let mut cluster = Cluster::from_parts(parts, rest)?;
    settings::convert(&mut cluster, |_| true);
    Ok(cluster)
}
