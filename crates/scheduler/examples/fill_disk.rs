//! Fills a tenant's directory of a disk tier with runs that are holes but for their trailers, for `make bench NAME=disk`.
//!
//! Arguments: the directory, the bytes of a record, and the first and the last block to add. A chain has 6,400 blocks.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

use millrace_scheduler::tier::run::trailer;
use millrace_types::ids::BlockHash;

const RUN_BLOCKS: u64 = 64;
const CHAIN_BLOCKS: u64 = 100 * RUN_BLOCKS;

fn name(block: u64) -> BlockHash {
    BlockHash(xxhash_rust::xxh3::xxh3_128(&block.to_le_bytes()).to_le_bytes())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let words = Vec::from_iter(std::env::args().skip(1));
    let [directory, record_bytes, from, to] = &words[..] else { return Err("usage: DIRECTORY RECORD_BYTES FROM TO".into()) };
    let record_bytes: u64 = record_bytes.parse()?;
    for first in (from.parse::<u64>()?.next_multiple_of(RUN_BLOCKS)..to.parse()?).step_by(RUN_BLOCKS as usize) {
        let parent = if first % CHAIN_BLOCKS == 0 { BlockHash::default() } else { name(first - 1) };
        let file = File::create(Path::new(directory).join(format!("{}-{parent}.kv", name(first))))?;
        let names = Vec::from_iter((first..first + RUN_BLOCKS).map(name));
        file.write_all_at(&trailer(&names, record_bytes), RUN_BLOCKS * record_bytes)?;
    }
    Ok(())
}
