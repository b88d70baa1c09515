//! Scripted worlds with real gateways and nodes. Each counts the tokens that engines computed.

mod breakpoints;
mod causes;
mod damage;
mod drains;
mod full_pools;
mod network;
mod roles;
mod sessions;
mod writes;

use millrace_control::history::Cause;
use millrace_sim::tiers::histories::{
    Answer, Ask, Cut, DECODE_1, DECODE_2, Damage, Model, PREFILL, Place, ROOMY_BLOCKS, Script, Setup, Side, Trouble,
};

const BLOCK_TOKENS: usize = 16;
/// The tokens of one file.
const RUN_TOKENS: usize = 128 * BLOCK_TOKENS;

/// A prompt of so many tokens and one more, which is always computed.
fn history(script: &mut Script, tokens: usize) -> Vec<u32> {
    script.text(tokens as u64 + 1)
}

/// A cluster whose only storage is this volume's kind.
fn with_storage(volume: Place) -> Setup {
    match volume {
        Place::Disk(_) => Setup::default(),
        Place::Shared => Setup { disk_blocks: None, shared_blocks: Some(ROOMY_BLOCKS), ..Setup::default() },
        Place::Pool(_) => Setup { disk_blocks: None, ..Setup::default() },
    }
}

/// Checks that engines computed only the last token of a [`history`].
#[track_caller]
fn assert_hit(answer: &Answer) {
    assert_eq!((answer.computed_tokens, answer.causes()), (1, vec![(Cause::New, 1)]), "{answer:?}");
}

/// Checks that engines computed so many tokens of a [`history`] beside its last, and that the gateway gives them this cause.
#[track_caller]
fn assert_miss(answer: &Answer, cause: Cause, tokens: usize) {
    let expected = (tokens as u64 + 1, vec![(Cause::New, 1), (cause, tokens as u32)]);
    assert_eq!((answer.computed_tokens, answer.causes()), expected, "{answer:?}");
}
