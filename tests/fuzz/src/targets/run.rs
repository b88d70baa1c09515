//! The file of a run of KV records, as a listing reads it: by its trailer, or else record by record.

use std::io::{self, ErrorKind};

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::{Key, run};
use millrace_storage::list_run;
use millrace_types::identity::{Fingerprint, Owner};
use millrace_types::ids::BlockHash;

use super::{Target, mutate, times};

/// Pages are small, so that most changes hit a header or the trailer.
const FORMAT: Format = Format::new(Fingerprint([1; 32]), 2, 24).packed();
const FIRST: Key = Key::new(Owner(7), Some(BlockHash([0xff; 16])), hash(0));

pub(super) const RUN: Target = Target {
    name: "kv-run",
    what: "the file of a run of KV records, from a disk or from shared storage",
    examples: || [2, 3, 9, run::BLOCKS_MAX].map(file).into(),
    spoil: mutate::bytes,
    open: || Box::new(listing),
    memory_max: times::<1>,
    caught: &[],
    short_runs: 7_000,
};

const fn hash(at: usize) -> BlockHash {
    BlockHash([at as u8 + 1; 16])
}

fn file(blocks: usize) -> Vec<u8> {
    let mut bytes = vec![0; blocks * FORMAT.bytes()];
    for (at, record) in bytes.chunks_mut(FORMAT.bytes()).enumerate() {
        let key = Key::new(FIRST.owner, at.checked_sub(1).map(hash).or(FIRST.parent), hash(at));
        FORMAT.fill(&key.name, record, |page| Some(vec![at as u8 ^ page as u8; 24]));
        FORMAT.seal(&key, record);
    }
    bytes.extend(run::trailer(&Vec::from_iter((0..blocks).map(hash)), FORMAT.bytes() as u64));
    bytes
}

/// A listing reads nothing outside the file, and lists only records that are inside it. An accepted trailer is one that was written.
fn listing(bytes: &[u8]) -> Result<bool, String> {
    let read_at = |buffer: &mut [u8], offset: u64| -> io::Result<()> {
        let start = offset as usize;
        buffer.copy_from_slice(bytes.get(start..start + buffer.len()).ok_or(ErrorKind::UnexpectedEof)?);
        Ok(())
    };
    let contents = list_run(&FORMAT, &FIRST, bytes.len() as u64, &read_at).map_err(|error| format!("a listing fails: {error}"))?;
    let blocks = contents.hashes.len();
    if blocks > run::BLOCKS_MAX || blocks as u64 * contents.record_bytes > bytes.len() as u64 {
        return Err(format!("{blocks} records of {} bytes are listed in {} bytes", contents.record_bytes, bytes.len()));
    }
    if blocks > 0 && (contents.hashes[0] != FIRST.name || !FORMAT.allows(contents.record_bytes)) {
        return Err("a run is listed with another first block, or with an impossible record size".into());
    }
    if let Some((hashes, record_bytes)) = run::read_trailer(bytes, bytes.len() as u64)
        && (record_bytes != FORMAT.bytes() as u64 || !hashes.iter().copied().eq((0..hashes.len()).map(hash)))
    {
        return Err("a trailer is accepted with other blocks than were written".into());
    }
    Ok(!contents.is_cut)
}
