//! What a model takes of a process's memory. One test in a program of its own: the peak is that of the whole process.
#![allow(clippy::unwrap_used)]

mod support;

use millrace_checkpoint::Checkpoint;
use millrace_model::{Compute, Dtype, ModelEngine, Switch};
use support::{published, settings};

fn resident_bytes_max() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1).unwrap();
    kib.parse::<usize>().unwrap() * 1024
}

#[test]
fn weights_are_resident_once_in_a_node_and_not_in_a_coordinator() {
    let checkpoint = Checkpoint::open(&published("smollm2-135m-instruct")).unwrap();
    let before = resident_bytes_max();
    checkpoint.weights_digest();
    let digested = resident_bytes_max() - before;
    let engine = ModelEngine::load(&checkpoint, settings(Dtype::Bf16, Compute { switch: Switch::Never, ..Compute::fixed(2) }));
    let (loaded, weights) = (resident_bytes_max() - before, engine.unwrap().weight_bytes());
    assert!(digested < weights / 8, "{digested} bytes for the digest of {weights}");
    assert!(loaded < weights + weights / 8, "{loaded} bytes to load {weights}");
}
