//! KV records, which a disk may have damaged and any node may have written to shared storage.

use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::record::Format;
use millrace_types::identity::{Fingerprint, Owner};
use millrace_types::ids::BlockHash;

use super::{Target, mutate, times};

/// Pages fill about half of a record, so that many spoiled inputs differ only in their padding and are still valid.
const FORMAT: Format = Format::new(Fingerprint([1; 32]), 3, 600);
const KEY: Key = Key::new(Owner(7), Some(BlockHash([2; 16])), BlockHash([3; 16]));

pub(super) const RECORD: Target = Target {
    name: "kv-record",
    what: "a KV record, from a disk or from shared storage",
    examples: || vec![sealed()],
    spoil: mutate::bytes,
    open: || {
        let original = sealed();
        Box::new(move |bytes| record(&original, bytes))
    },
    memory_max: times::<1>,
    caught: &[],
    short_runs: 7_000,
};

fn sealed() -> Vec<u8> {
    let mut record: Vec<u8> = (0..FORMAT.bytes()).map(|at| (at % 251) as u8).collect();
    FORMAT.seal(&KEY, &mut record);
    record
}

/// What is accepted has the pages that were written, and is accepted for no other tenant or model.
fn record(original: &[u8], bytes: &[u8]) -> Result<bool, String> {
    let other_model = Format::new(Fingerprint([9; 32]), 3, 600);
    if FORMAT.verify(&Key::new(Owner(0x5eed_0008), KEY.parent, KEY.name), bytes) || other_model.verify(&KEY, bytes) {
        return Err("a record is accepted for another tenant or model".into());
    }
    let accepted = FORMAT.verify(&KEY, bytes);
    match (0..FORMAT.layers()).find(|layer| accepted && bytes[FORMAT.page(*layer)] != original[FORMAT.page(*layer)]) {
        Some(layer) => Err(format!("a record is accepted with other bytes in layer {layer}")),
        None => Ok(accepted),
    }
}
