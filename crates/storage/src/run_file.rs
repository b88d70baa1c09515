//! Finds out which records the file of a run has (`millrace_scheduler::tier::run`).

use std::io;

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::run;
use millrace_types::ids::BlockHash;

/// Fills a buffer from an offset of a file.
type ReadAt<'a> = &'a dyn Fn(&mut [u8], u64) -> io::Result<()>;

/// The records of a run's file. Their pages are not verified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunContents {
    /// The hash of each record's block.
    pub hashes: Vec<BlockHash>,
    /// The size of each record.
    pub record_bytes: u64,
    /// Whether the trailer is missing or damaged, so that the records' own headers had to be read.
    pub is_cut: bool,
}

/// Lists a file of `file_bytes` that is named after `first`. Without an intact trailer, these are the leading records that are whole
/// and say that they continue one another.
pub fn list_run(format: &Format, first: &Key, file_bytes: u64, read_at: ReadAt<'_>) -> io::Result<RunContents> {
    if let Some(contents) = read_trailer(file_bytes, read_at)?
        && contents.hashes[0] == first.name
        && format.allows(contents.record_bytes)
    {
        return Ok(contents);
    }
    let mut contents = RunContents { is_cut: true, ..RunContents::default() };
    let mut header = vec![0; format.page(0).start];
    while contents.hashes.len() < run::BLOCKS_MAX {
        let offset = contents.hashes.len() as u64 * contents.record_bytes;
        if offset + header.len() as u64 > file_bytes {
            break;
        }
        read_at(&mut header, offset)?;
        let parent = contents.hashes.last().copied().or(first.parent);
        let Some((hash, bytes)) = format.stated(first.owner, parent, &header) else { break };
        let is_expected = if contents.hashes.is_empty() { hash == first.name } else { bytes as u64 == contents.record_bytes };
        if !is_expected || offset + bytes as u64 > file_bytes {
            break;
        }
        contents.record_bytes = bytes as u64;
        contents.hashes.push(hash);
    }
    Ok(contents)
}

/// What a file's trailer says, if it has an intact one. A trailer lists at least two blocks.
pub(crate) fn read_trailer(file_bytes: u64, read_at: ReadAt<'_>) -> io::Result<Option<RunContents>> {
    let mut end = vec![0; file_bytes.min(run::TRAILER_BYTES_MAX as u64) as usize];
    let offset = file_bytes - end.len() as u64;
    read_at(&mut end, offset)?;
    Ok(run::read_trailer(&end, file_bytes).map(|(hashes, record_bytes)| RunContents { hashes, record_bytes, is_cut: false }))
}
