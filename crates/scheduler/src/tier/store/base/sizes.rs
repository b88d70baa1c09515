//! The sizes of a tier's records and runs.
//!
//! A hit on a model with sliding windows needs the windows before its end only. So a record has its window pages only if the pool counts
//! them as valuable: they end a prefix that later prompts are likely to share. Other records are *bare*.

use millrace_types::ids::BlockHash;

use crate::pool::Pool;
use crate::tier::run::{BLOCKS_MAX, Slice};
use crate::tier::{Medium, Read, TierConfig};

#[derive(Clone, Copy, Debug)]
pub(in crate::tier::store) struct Sizes {
    /// A record with all pages.
    pub record_bytes: u64,
    /// A bare record; `None` for a model without windows.
    pub bare_bytes: Option<u64>,
    /// A window record.
    pub window_bytes: u64,
    /// The records of a full run.
    pub run_blocks: usize,
    /// Whether a plain record has every recurrent state that the pool has, so that a hit can end at any of them.
    keeps_states: bool,
}

impl Sizes {
    pub fn new(medium: Medium, config: &TierConfig) -> Self {
        let run_blocks = if medium == Medium::Disk { config.run_blocks } else { config.shared_run_blocks };
        assert!((1..=BLOCKS_MAX).contains(&run_blocks), "a run cannot have {run_blocks} records");
        Self {
            record_bytes: config.record_bytes,
            bare_bytes: config.bare_record_bytes,
            window_bytes: config.window_record_bytes,
            run_blocks,
            keeps_states: config.has_states,
        }
    }

    /// The size of a record in a run.
    pub fn bare(&self) -> u64 {
        self.bare_bytes.unwrap_or(self.record_bytes)
    }

    /// The size of a cached block's plain record, if it were written now.
    pub fn plain_bytes(&self, pool: &Pool, hash: &BlockHash) -> u64 {
        let is_whole = pool.has_valuable_window(hash) || self.keeps_states && pool.has_window(hash);
        if is_whole { self.record_bytes } else { self.bare() }
    }

    /// The bytes that an intact read has delivered.
    pub fn read_bytes(&self, read: &Read) -> u64 {
        match *read {
            Read::Part(slice) => part_of(self.bare(), slice),
            Read::Hit => self.record_bytes,
            _ => self.bare(),
        }
    }

    /// The bytes that a read counts for in the read rate. A bare record counts as a whole one, as it does for all who predict a
    /// read from that rate.
    pub fn rated_bytes(&self, read: &Read) -> u64 {
        match *read {
            Read::Part(slice) => part_of(self.record_bytes, slice),
            _ if read.is_intact() => self.record_bytes,
            _ => 0,
        }
    }
}

fn part_of(bytes: u64, Slice { index, of }: Slice) -> u64 {
    let start = |index: u8| bytes * u64::from(index) / u64::from(of);
    start(index + 1) - start(index)
}
