//! Batch-invariant mode: a row's logits are the same bits alone or among others, in any chunks, on any number of threads.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use millrace_model::{Compute, ModelEngine, Settings, bench};
use millrace_options::Switch;
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::layout::{Dtype, KvDtype};

use crate::support::{load, repository, settings, small};

const SLOTS: usize = 512;
const BLOCKS: usize = 8;

fn smollm2() -> PathBuf {
    let default = PathBuf::from(std::env::var("HOME").unwrap()).join(".cache/millrace/models/smollm2-135m-instruct.gguf");
    std::env::var("MILLRACE_MODEL").map_or(default, PathBuf::from)
}

/// Types of activations and of KV.
type Types = (Dtype, KvDtype);

const F32: Types = (Dtype::F32, KvDtype::F32);
const BF16: Types = (Dtype::Bf16, KvDtype::Bf16);
const INT8: [Types; 2] = [(Dtype::F32, KvDtype::Int8), (Dtype::Bf16, KvDtype::Int8)];

fn engine(model: &Path, (dtype, kv_dtype): Types, threads: usize) -> ModelEngine {
    let kv_dtype = Some(kv_dtype);
    let compute = Compute { threads, switch: Switch::Above(1), batch_invariant: true, kv_dtype, ..Compute::default() };
    load(model, Settings { slots: SLOTS, ..settings(dtype, compute) })
}

/// Row `index` of a step: `tokens` from position `start` on, in slots of its own.
fn row(index: usize, tokens: &[TokenId], start: usize) -> StepRow {
    bench::greedy_row(tokens, start, index * BLOCKS..(index + 1) * BLOCKS)
}

fn prompt(index: usize, len: usize, vocab: usize) -> Vec<TokenId> {
    (0..len).map(|i| ((i * 7919 + index * 104_729 + 11) % vocab) as TokenId).collect()
}

fn bits(logits: &[f32]) -> Vec<u32> {
    logits.iter().map(|x| x.to_bits()).collect()
}

/// Logits of the last prompt token and of one more token, alone and in one chunk.
fn alone(engine: &mut ModelEngine, index: usize, tokens: &[TokenId]) -> [Vec<u32>; 2] {
    let (last, before) = tokens.split_last().unwrap();
    let first = engine.logits(&StepInput::new(vec![row(index, before, 0)]), &mut |_| ()).unwrap();
    let second = engine.logits(&StepInput::new(vec![row(index, &[*last], before.len())]), &mut |_| ()).unwrap();
    [bits(&first), bits(&second)]
}

/// The same with `neighbours` other sequences in each step, and the prompt in two chunks.
fn together(engine: &mut ModelEngine, tokens: &[TokenId], neighbours: usize, cut: usize) -> [Vec<u32>; 2] {
    let vocab = engine.vocab();
    let (last, before) = tokens.split_last().unwrap();
    let others = |start: usize, len: usize| {
        (1..=neighbours).map(move |i| row(i, &prompt(i, 100, vocab)[start..start + len * (1 + i % 2)], start))
    };
    crate::support::execute(engine, StepInput::new(others(0, 20).chain([row(0, &before[..cut], 0)]).collect())).unwrap();
    let rows: Vec<StepRow> = [row(0, &before[cut..], cut)].into_iter().chain(others(20, 10)).collect();
    let first = engine.logits(&StepInput::new(rows), &mut |_| ()).unwrap();
    let rows: Vec<StepRow> = others(30, 1).chain([row(0, &[*last], before.len())]).collect();
    let second = engine.logits(&StepInput::new(rows), &mut |_| ()).unwrap();
    [bits(&first[..vocab]), bits(&second[neighbours * vocab..])]
}

fn check(model: &Path, types: Types, lengths: &[usize], neighbours: &[usize]) {
    let (mut one, mut two) = (engine(model, types, 1), engine(model, types, 2));
    for &len in lengths {
        let tokens = prompt(0, len, one.vocab());
        let want = alone(&mut one, 0, &tokens);
        assert_eq!(alone(&mut two, 1, &tokens), want, "{} tokens on two threads", len);
        for &neighbours in neighbours {
            for cut in [1, len / 2] {
                let got = together(&mut two, &tokens, neighbours, cut);
                assert!(got == want, "{} {types:?}: {len} tokens among {neighbours}, cut at {cut}", model.display());
            }
        }
    }
}

/// A prompt whose first two blocks another sequence computed, in other chunks and with another continuation: the bits of its logits, and the bytes of
/// its cells, are those that it has alone, because a vector's bytes depend on its token and what is before it alone.
fn check_hits(model: &Path, types: Types) {
    let mut engine = engine(model, types, 2);
    let slab = engine.slab().clone();
    let (tokens, other) = (prompt(0, 70, engine.vocab()), prompt(1, 9, engine.vocab()));
    let want = engine.logits(&StepInput::new(vec![row(0, &tokens, 0)]), &mut |_| ()).unwrap();
    let first = [&tokens[..32], &other].concat();
    for (index, chunk) in first.chunks(7).enumerate() {
        crate::support::execute(&mut engine, StepInput::new(vec![row(1, chunk, index * 7)])).unwrap();
    }
    let table = [&row(1, &[], 0).table[..2], &row(2, &[], 0).table[2..]].concat();
    let on_hits = |start: usize, tokens: &[TokenId]| StepRow { table: table.clone(), ..row(2, tokens, start) };
    crate::support::execute(&mut engine, StepInput::new(vec![on_hits(32, &tokens[32..43])])).unwrap();
    let got = engine.logits(&StepInput::new(vec![on_hits(43, &tokens[43..])]), &mut |_| ()).unwrap();
    assert!(bits(&got) == bits(&want), "{} {types:?}: logits", model.display());
    for (block, slot) in table.iter().enumerate().take(4) {
        for layer in 0..slab.layers() {
            let (cold, hit) = (slab.read(block, layer), slab.read(slot.0 as usize, layer));
            assert!(*cold == *hit, "{} {types:?}: block {block}, layer {layer}", model.display());
        }
    }
}

/// Sequences in two groups, one with a nested prefix, decode together by cascade attention. Each has the bits that it has alone.
fn check_shared_prefixes(model: &Path, types: Types) {
    let mut engine = engine(model, types, 2);
    let vocab = engine.vocab();
    let sequence = |index: usize| {
        let owners = [index / 12 * 12, index / 6 * 6, index];
        let tokens = owners.iter().zip([64, 64, 2 + index % 5]).flat_map(|(owner, len)| prompt(*owner, len, vocab));
        let slots = owners.into_iter().enumerate().flat_map(|(part, owner)| (0..4).map(move |at| (3 * owner + part) * 4 + at));
        (tokens.collect::<Vec<_>>(), slots.collect::<Vec<_>>())
    };
    let (mut rows, mut want) = (Vec::new(), Vec::new());
    for (index, (tokens, slots)) in (0..14).map(sequence).enumerate() {
        let (cached, last) = ([12, 6].iter().filter(|group| index % *group > 0).count() * 64, tokens.len() - 1);
        let row = |range: std::ops::Range<usize>| {
            let own = bench::greedy_row(&tokens[range.clone()], range.start, slots.iter().copied());
            StepRow { attempt: row(index, &[], 0).attempt, ..own }
        };
        crate::support::execute(&mut engine, StepInput::new(vec![row(cached..last)])).unwrap();
        want.extend(engine.logits(&StepInput::new(vec![row(last..last + 1)]), &mut |_| ()).unwrap());
        rows.push(row(last..last + 1));
    }
    let got = engine.logits(&StepInput::new(rows), &mut |_| ()).unwrap();
    assert!(bits(&got) == bits(&want), "{} {types:?}", model.display());
}

#[test]
fn tiny_models() {
    let model = small();
    for types in [F32, BF16].into_iter().chain(INT8) {
        check(&model, types, &[3, 40, 77], &[1, 7, 31]);
        check_hits(&model, types);
    }
}

/// A window, learned positions, norms of heads, a latent with experts.
#[test]
fn other_kinds_of_layers() {
    let data = repository().join("tests/data");
    for name in ["tiny-mistral", "tiny-gpt2", "tiny-qwen3", "tiny-deepseek-v3"] {
        check(&data.join(name), F32, &[77], &[7]);
        check(&data.join(name), BF16, &[40], &[3]);
        check(&data.join(name), INT8[1], &[40], &[3]);
        check_hits(&data.join(name), INT8[1]);
    }
}

/// Attention sinks, sandwich norms, recurrent layers, both versions of LongRoPE.
#[test]
fn layers_with_extras() {
    let data = repository().join("tests/data");
    for name in ["tiny-gpt-oss", "tiny-gemma3", "tiny-qwen3-5-moe-multimodal", "tiny-phi3-longrope"] {
        check(&data.join(name), F32, &[77], &[]);
        check_chunks(&data.join(name), BF16);
    }
}

/// A prompt in chunks of 7 beside another, against the same prompt alone and whole.
fn check_chunks(model: &Path, types: Types) {
    let mut engine = engine(model, types, 2);
    let [tokens, other] = [0, 1].map(|index| prompt(index, 77, engine.vocab()));
    let (want, mut got) = (engine.logits(&StepInput::new(vec![row(0, &tokens, 0)]), &mut |_| ()).unwrap(), Vec::new());
    for start in (0..77).step_by(7) {
        let rows = vec![row(1, &tokens[start..start + 7], start), row(2, &other[start..start + 7], start)];
        got = engine.logits(&StepInput::new(rows), &mut |_| ()).unwrap();
    }
    assert!(bits(&got[..want.len()]) == bits(&want), "{} {types:?}", model.display());
}

mod slow {
    use super::*;

    #[test]
    fn a_quantised_model() {
        check(&smollm2(), BF16, &[70], &[31]);
        check(&smollm2(), F32, &[5], &[3]);
        check_hits(&smollm2(), INT8[1]);
    }

    #[test]
    fn shared_prefixes() {
        let data = repository().join("tests/data");
        for name in ["tiny-qwen3", "tiny-mistral", "tiny-deepseek-v3", "tiny-gpt-oss", "tiny-gemma2", "tiny-gemma4-edge"] {
            for types in [F32, BF16, INT8[1]] {
                check_shared_prefixes(&data.join(name), types);
            }
        }
        check_shared_prefixes(&smollm2(), BF16);
    }
}
