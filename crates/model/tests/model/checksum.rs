//! The checksum engine: chunks and company change nothing; one wrong cell changes the answer.
#![allow(clippy::unwrap_used)]

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use millrace_kernels::KvSlab;
use millrace_kernels::slab::SlabShape;
use millrace_model::bench;
use millrace_model::checksum::{ChecksumConfig, ChecksumEngine, RESERVED_TOKENS};
use millrace_types::engine::{Engine, EngineError, StepInput, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::layout::{KvDtype, KvLayout, KvParts, Windows};

use crate::support::execute;

const LAYOUT: KvLayout =
    KvLayout { layers: 3, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 6, block_tokens: 4, dtype: KvDtype::Bf16 };

fn engine() -> (ChecksumEngine, Arc<KvSlab>) {
    engine_of(LAYOUT, 50_000)
}

fn engine_of(layout: KvLayout, vocab: u32) -> (ChecksumEngine, Arc<KvSlab>) {
    let config = ChecksumConfig { layout, vocab, max_positions: 100, token_delay: Duration::ZERO };
    ChecksumEngine::new(config, 40).unwrap()
}

fn row(tokens: &[TokenId], start: usize, table: &[usize]) -> StepRow {
    bench::greedy_row(tokens, start, table.iter().copied())
}

/// The token of a step that has only this row.
fn sample(engine: &mut ChecksumEngine, row: StepRow) -> Result<TokenId, EngineError> {
    let output = execute(engine, StepInput::new(vec![row]))?;
    Ok(output.rows[0].token.as_ref().unwrap().id)
}

/// Computes `prompt` in chunks, then `count` tokens.
fn answer(engine: &mut ChecksumEngine, prompt: &[TokenId], chunk: usize, count: usize, table: &[usize]) -> Vec<TokenId> {
    let mut first = None;
    for (index, tokens) in prompt.chunks(chunk).enumerate() {
        first = Some(sample(engine, row(tokens, index * chunk, table)).unwrap());
    }
    let mut tokens = vec![first.unwrap()];
    while tokens.len() < count {
        let next = row(&tokens[tokens.len() - 1..], prompt.len() + tokens.len() - 1, table);
        tokens.push(sample(engine, next).unwrap());
    }
    tokens
}

const PROMPT: [TokenId; 11] = [9, 8, 7, 100, 3, 3, 3, 49_999, 0, 1, 2];

#[test]
fn chunks_slots_and_company_change_nothing() {
    let (mut engine, _) = engine();
    let want = answer(&mut engine, &PROMPT, 11, 8, &[0, 1, 2, 3, 4]);
    assert!(want.iter().all(|&token| (RESERVED_TOKENS..50_000).contains(&token)));
    for chunk in [1, 3, 4, 7] {
        assert_eq!(answer(&mut engine, &PROMPT, chunk, 8, &[9, 30, 17, 5, 39]), want);
    }
    let rows = vec![row(&[5, 6], 0, &[20]), row(&PROMPT, 0, &[21, 22, 23])];
    let mut layers = Vec::new();
    let mut on_layer = |layer| {
        layers.push(layer);
        ControlFlow::Continue(())
    };
    let both = engine.execute(StepInput::new(rows), &mut on_layer).unwrap().token_ids();
    assert_eq!((both[1], layers), (want[0], vec![0, 1, 2]));
}

#[test]
fn every_byte_of_every_cell_counts() {
    [KvDtype::Bf16, KvDtype::Int8].into_iter().for_each(every_byte_counts);
}

fn every_byte_counts(dtype: KvDtype) {
    let table = [0, 1, 2, 3];
    // So many tokens that two hashes hardly ever give the same.
    let (mut engine, slab) = engine_of(KvLayout { dtype, ..LAYOUT }, u32::MAX);
    let want = answer(&mut engine, &PROMPT, 11, 1, &table)[0];
    let next = row(&[want], 11, &table);
    let good = sample(&mut engine, next.clone()).unwrap();
    for block in 0..2 {
        for layer in 0..3 {
            for byte in 0..slab.cell_bytes() {
                slab.write(block, layer)[byte] ^= 1;
                let bad = sample(&mut engine, next.clone()).unwrap();
                assert_ne!(bad, good, "block {block}, layer {layer}, byte {byte}");
                slab.write(block, layer)[byte] ^= 1;
            }
        }
    }
    let swapped = row(&[want], 11, &[1, 0, 2, 3]);
    assert_ne!(sample(&mut engine, swapped).unwrap(), good);
    assert_eq!(sample(&mut engine, next).unwrap(), good);
}

#[test]
fn a_moved_block_goes_on_with_the_same_tokens() {
    let (mut here, from) = engine();
    let (mut there, to) = engine();
    let want = answer(&mut here, &PROMPT, 4, 6, &[0, 1, 2, 3, 4]);
    let first = answer(&mut here, &PROMPT, 4, 1, &[5, 6, 7]);
    for (index, slot) in [5, 6, 7].into_iter().enumerate() {
        for layer in 0..3 {
            to.write(30 + index, layer).copy_from_slice(&from.read(slot, layer));
        }
    }
    let mut tokens = first;
    while tokens.len() < want.len() {
        let at = PROMPT.len() + tokens.len() - 1;
        let next = row(&tokens[tokens.len() - 1..], at, &[30, 31, 32, 8, 9]);
        tokens.push(sample(&mut there, next).unwrap());
    }
    assert_eq!(tokens, want);
}

#[test]
fn a_wrong_row_is_an_error() {
    let (mut engine, _) = engine();
    assert!(sample(&mut engine, row(&[1], 4, &[0])).is_err());
    assert!(sample(&mut engine, row(&[50_000], 0, &[0])).is_err());
    assert!(sample(&mut engine, row(&[1], 100, &[0; 30])).is_err());
}

#[test]
fn a_window_or_a_state_matters_only_where_the_next_token_reads_it() {
    let sliding = Windows::new(&LAYOUT, &[Some(7), None, Some(7)], 100).unwrap();
    let states = Windows::of_states(&LAYOUT, &[true, false, true]).unwrap();
    let table = [0, 1, 2, 3, 4, 5];
    let prompt = [PROMPT, PROMPT].concat();
    // The token after four blocks reads the last two of them through the window, and only the last as a state.
    for (windows, read_blocks) in [(sliding, 2..4), (states, 3..4)] {
        let config = ChecksumConfig { layout: LAYOUT, vocab: 50_000, max_positions: 100, token_delay: Duration::ZERO };
        let (mut engine, slab) = ChecksumEngine::over(config, SlabShape::new(LAYOUT.cell_bytes(), 3, 40), Some(windows)).unwrap();
        let want = answer(&mut engine, &prompt, 22, 1, &table);
        for (spoiled, chunk) in [1, 3, 4, 7].into_iter().enumerate() {
            assert_eq!(answer(&mut engine, &prompt, chunk, 1, &table), want);
            slab.write(spoiled, 0)[0] ^= 1;
            let resumed = sample(&mut engine, row(&prompt[16..], 16, &table)).unwrap();
            assert_eq!(resumed != want[0], read_blocks.contains(&spoiled), "block {spoiled}");
        }
    }
}
