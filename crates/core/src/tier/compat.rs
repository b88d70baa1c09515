//! The released way to trim storage, which needs a snapshot of all its records in memory. [`crate::tier::Sweep`] needs neither.
#![allow(deprecated)]

use alloc::vec::Vec;

use crate::message::Evict;
use crate::tier::{Found, Index, Key, Quotas, Usage};

/// Which of the listed records to delete so that the rest fits `bytes_max` and `quotas` and is not meant by `evictions`. O(n log n).
#[must_use]
pub fn trim(found: Vec<Found>, bytes_max: u64, quotas: Quotas, evictions: &[Evict]) -> (Vec<Key>, Usage) {
    let (mut index, _) = Index::open(found, u64::MAX, Quotas::default());
    evictions.iter().for_each(|what| _ = index.evict(what, false));
    index.set_quotas(quotas);
    index.set_bytes_max(bytes_max);
    (index.take_removed(), Usage { blocks: index.len() as u64, bytes: index.bytes(), ..Usage::default() })
}
