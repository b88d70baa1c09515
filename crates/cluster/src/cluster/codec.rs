//! What the bytes of entries, answers and snapshots share: a format byte, rkyv archives that are always validated, and bounds.

use alloc::vec::Vec;

use millrace_types::kinds::{Kinds, Tag};
use millrace_types::limits::{NAME_BYTES_MAX, NODES_MAX};
use millrace_types::message::{DELTA_OPS_MAX, ORDER_NAMES_MAX, SNAPSHOT_PAGE_MAX};
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

use super::legacy::{OLDEST_ENTRY_FORMAT, OLDEST_SNAPSHOT_FORMAT};
use super::{Answer, Command, Eviction};
use crate::holders::HoldersError;

/// An entry of cluster version 8: a [`Tag`], then an archive of that kind.
pub(super) const ENTRY_FORMAT: u8 = 6;
/// An answer, which has the same layout. Answers pass between replicas, and are never stored.
const ANSWER_FORMAT: u8 = 5;
/// A snapshot, as [`super::snapshot`] describes it.
pub(super) const SNAPSHOT_FORMAT: u8 = 11;
/// Bytes of one encoded command; a longer one is refused unread.
pub const COMMAND_BYTES_MAX: usize = 4 << 20;
/// Block operations in all deltas of one command: what a leader may fold into one entry.
pub const DELTAS_OPS_MAX: usize = 1 << 16;

/// Why bytes are not what they should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// The first byte names another format.
    #[error(
        "format {}, where this program reads {OLDEST_ENTRY_FORMAT} to {ENTRY_FORMAT} in the log \
         and {OLDEST_SNAPSHOT_FORMAT} to {SNAPSHOT_FORMAT} in snapshots",
        .got.unwrap_or(0)
    )]
    Version {
        /// The byte; `None` when there are no bytes.
        got: Option<u8>,
    },
    /// The blocks of a snapshot are no index.
    #[error("the index of a snapshot: {0}")]
    Index(#[from] HoldersError),
    /// Not a valid archive.
    #[error("malformed bytes")]
    Malformed,
    /// Valid, and over a bound.
    #[error("{got} {what}, at most {max} are allowed")]
    TooMany {
        /// Of what.
        what: &'static str,
        /// How many there are.
        got: usize,
        /// How many there may be.
        max: usize,
    },
    /// Valid, and not a state that any log leads to.
    #[error("the state is inconsistent: {0}")]
    Inconsistent(&'static str),
}

impl Answer {
    /// The answer's bytes, for the replica that proposed the entry.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        tagged(ANSWER_FORMAT, self)
    }
}

pub(super) fn check_length(bytes: &[u8]) -> Result<(), CodecError> {
    within("bytes", bytes.len(), COMMAND_BYTES_MAX)
}

pub(super) fn check_bounds(command: &Command) -> Result<(), CodecError> {
    match command {
        Command::Renew { nodes, .. } => within("nodes", nodes.len(), NODES_MAX)?,
        Command::Deltas(deltas) => {
            deltas.iter().try_for_each(|delta| within("operations in a delta", delta.ops.len(), DELTA_OPS_MAX))?;
            within("operations", deltas.iter().map(|delta| delta.ops.len()).sum(), DELTAS_OPS_MAX)?;
        }
        Command::Snapshot(page) => within("blocks in a page", page.blocks.len(), SNAPSHOT_PAGE_MAX)?,
        Command::Digests(digests) => within("digests", digests.len(), NODES_MAX)?,
        _ => {}
    }
    Ok(())
}

pub(super) fn check_eviction(eviction: &Eviction) -> Result<(), CodecError> {
    within("blocks in a prompt", eviction.names(), ORDER_NAMES_MAX)?;
    within("bytes in a model's name", eviction.model.as_ref().map_or(0, |model| model.len()), NAME_BYTES_MAX)?;
    within("nodes", eviction.obeyed.len(), NODES_MAX)
}

/// An answer from a peer's bytes.
///
/// # Errors
/// When the bytes are not an answer.
pub fn decode_answer(bytes: &[u8]) -> Result<Answer, CodecError> {
    check_length(bytes)?;
    if bytes.first() != Some(&ANSWER_FORMAT) {
        return Err(CodecError::Version { got: bytes.first().copied() });
    }

    let (tag, archive) = split_tagged(bytes)?;
    Answer::read(tag, &archive).map_err(|_| CodecError::Malformed)
}

fn within(what: &'static str, got: usize, max: usize) -> Result<(), CodecError> {
    if got > max { Err(CodecError::TooMany { what, got, max }) } else { Ok(()) }
}

pub(super) fn archive<T>(value: &T) -> AlignedVec
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    rkyv::to_bytes::<Error>(value).expect("bounded far below rkyv's 2 GiB, and memory is all it needs")
}

pub(super) fn tagged(format: u8, value: &impl Kinds) -> Vec<u8> {
    let mut archive = AlignedVec::new();
    let tag = value.write(&mut archive);
    [&[format][..], &tag.to_bytes(), &archive].concat()
}

pub(super) fn split_tagged(bytes: &[u8]) -> Result<(Tag, AlignedVec), CodecError> {
    let ([_, tag @ ..], archive) = bytes.split_first_chunk::<5>().ok_or(CodecError::Malformed)?;
    Ok((Tag::from_bytes(*tag), aligned(archive)))
}

fn aligned(archive: &[u8]) -> AlignedVec {
    let mut aligned = AlignedVec::with_capacity(archive.len());
    aligned.extend_from_slice(archive);
    aligned
}

pub(super) fn from_archive<T>(archive: &[u8]) -> Result<T, CodecError>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    rkyv::from_bytes::<T, Error>(&aligned(archive)).map_err(|_| CodecError::Malformed)
}
