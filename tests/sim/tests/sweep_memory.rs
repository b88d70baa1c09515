//! The memory of a sweep, with a counting allocator and a listing that is computed instead of stored. It is an executable of its own,
//! so that no other test allocates meanwhile. `--nocapture` shows the figures.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::alloc::System;
use std::time::Instant;

use millrace_scheduler::tier::{Found, Key, Quotas, Step, Sweep, Want};
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::sampling::mix;
use millrace_types::tier::Cause;
use peakmem_alloc::{INSTRUMENTED_SYSTEM, PeakMemAlloc, PeakMemAllocTrait};

#[global_allocator]
static MEMORY: &PeakMemAlloc<System> = &INSTRUMENTED_SYSTEM;

const CHAIN_BLOCKS: u64 = 100;
const RECORD_BYTES: u64 = 1 << 20;
/// A prime, so that its multiples visit every record.
const STRIDE: u64 = 2_654_435_761;

fn name(number: u64) -> BlockHash {
    BlockHash((u128::from(mix(number + 1)) << 64 | u128::from(number + 1)).to_le_bytes())
}

fn key(number: u64) -> Key {
    let parent = (!number.is_multiple_of(CHAIN_BLOCKS)).then(|| name(number - 1));
    Key::new(Owner(number / CHAIN_BLOCKS % 7), parent, name(number))
}

/// Records were written in order. Every tenth chain has just been used again, which stamped only its end.
fn is_hot(number: u64) -> bool {
    (number / CHAIN_BLOCKS).is_multiple_of(10)
}

fn stamp_us(number: u64, records: u64) -> i64 {
    if is_hot(number) && number % CHAIN_BLOCKS == CHAIN_BLOCKS - 1 { -1 } else { (number as i64 - records as i64) * 1000 }
}

mod slow {
    use super::*;

    #[test]
    fn four_million_records_are_swept_within_64_mib() {
        let records = 4_000_000;
        let mut stamps: Vec<Option<i64>> = (0..records).map(|number| Some(stamp_us(number, records))).collect();
        let number = |key: Key| u128::from_le_bytes(key.name.0) as u64 as usize - 1;
        let (start, mut listings) = (Instant::now(), 0);
        MEMORY.reset_peak_memory();
        let mut sweep = Sweep::new(records / 8 * 7 * RECORD_BYTES, Quotas::default(), &[]);
        let usage = loop {
            match sweep.poll() {
                Step::List => {
                    listings += 1;
                    for at in (0..records).map(|at| at * STRIDE % records) {
                        let (key, Some(stamp_us)) = (key(at), stamps[at as usize]) else { continue };
                        if sweep.listed(&key) == Want::Metadata {
                            sweep.found(0, &Found { key, bytes: RECORD_BYTES, stamp_us });
                        }
                    }
                }
                Step::Remove(_, key, Cause::Space) => stamps[number(key)] = None,
                Step::Stamp(_, key, stamp_us) => stamps[number(key)] = Some(stamp_us),
                Step::Done(usage) => break usage,
                other => panic!("{other:?}"),
            }
        };
        let mib = MEMORY.get_peak_memory() as f64 / f64::from(1 << 20);
        println!("{records} records, an eighth evicted: peak {mib:.1} MiB, {listings} listings, {:.1?}", start.elapsed());
        assert!((0.01..40.0).contains(&mib), "{mib} MiB; retention takes up to 20 more");
        assert_eq!((usage.blocks, stamps.iter().flatten().count() as u64), (records / 8 * 7, records / 8 * 7));
        let mut cold = (0..records).filter(|at| !is_hot(*at)).map(|at| stamps[at as usize].is_some());
        assert!(
            cold.by_ref().take(records as usize / 8).all(|kept| !kept) && cold.all(|kept| kept),
            "exactly the oldest cold chains go"
        );
    }
}
