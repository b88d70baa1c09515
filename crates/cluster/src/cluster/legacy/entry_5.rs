//! Log entry format 5. It has the layout and the kinds of the current format, except for usage reports.

use millrace_types::kinds::{KindError, Kinds, Tag};

use super::usage::Report;
use crate::cluster::{Entry, UnreadableEntry, codec};

pub(super) const FORMAT: u8 = 5;
const USAGE: Tag = Tag::new(32, 1);

pub(super) fn read(bytes: &[u8]) -> Result<Entry, UnreadableEntry> {
    let (tag, archive) = codec::split_tagged(bytes)?;
    if tag != USAGE {
        return Ok(Entry::read(tag, &archive)?);
    }

    let (report,): (Report,) = codec::from_archive(&archive).map_err(|_| KindError::Malformed(tag))?;
    Ok(Entry::Usage(report.convert()))
}
