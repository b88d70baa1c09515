//! The tiny models of every family against transformers: every chunk size, alone and batched, cold and on cached prefixes.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use millrace_checkpoint::Checkpoint;
use millrace_model::bench::greedy_row;
use millrace_model::{Compute, ModelEngine, ModelError, Settings};
use millrace_options::Switch;
use millrace_options::Weights;
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::layout::{Dtype, KvDtype};

use crate::support::{self, SLOTS, Sequence, check, each, goldens, load, relative_error, run, sequences, settings, small, tiny};

/// How far, relative to their size, logits with int8 KV may be from the reference in f32.
const INT8_TOLERANCE: f32 = 0.025;

fn fixed(dtype: Dtype) -> Settings {
    settings(dtype, Compute::fixed(2))
}

fn with_int8_kv(dtype: Dtype) -> Settings {
    settings(dtype, Compute { kv_dtype: Some(KvDtype::Int8), ..Compute::fixed(2) })
}

#[test]
fn every_model_gives_the_reference_answers() {
    each(tiny::all(), |model| support::golden_batch(model, &mut load(model, fixed(Dtype::F32)), 16));
}

/// Equal ids prove little of a model that repeats itself. Releases have recorded the fingerprints of the exceptions, so their weights
/// stay, and their sweeps also compare log probabilities.
#[test]
fn no_other_model_mostly_repeats_one_token() {
    let data = support::repository().join("tests/data");
    let groups = std::fs::read_dir(&data).unwrap().map(|entry| entry.unwrap().path());
    let nested = groups.filter_map(|group| std::fs::read_dir(group).ok()).flatten().map(|entry| entry.unwrap().path());
    let mut repeating = Vec::new();
    for model in tiny::all().into_iter().chain(nested.filter(|path| path.join("golden.jsonl").exists())) {
        let text = std::fs::read_to_string(model.join("golden.jsonl")).unwrap();
        let rows = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        let answers: Vec<_> = rows.filter_map(|row| row["output_ids"].as_array().cloned()).collect();
        if 2 * answers.iter().filter(|ids| ids.len() > 1 && ids.iter().all(|id| *id == ids[0])).count() > answers.len() {
            repeating.push(model.file_name().unwrap().to_str().unwrap().to_owned());
        }
    }
    repeating.sort();
    assert_eq!(repeating, ["gemma3", "idefics3", "tiny-gemma2", "tiny-gemma3-multimodal", "tiny-granite4"]);
}

#[test]
fn rows_of_one_sequence_may_share_a_step() {
    each(tiny::sample(), |model| support::token_rows(model, &mut load(model, fixed(Dtype::F32))));
}

/// Files of `tests/data/make_gguf.py`, in both decoders.
#[test]
fn gguf_files_give_the_answers_of_their_directories() {
    let data = support::repository().join("tests/data");
    let names = ["tiny-gemma3-multimodal", "tiny-glm4-moe", "tiny-qwen3-5-moe-multimodal"];
    each(names.map(|name| data.join(name)).into(), |model| {
        let file = data.join("converted").join(model.file_name().unwrap()).with_extension("gguf");
        for mut engine in [load(&file, fixed(Dtype::F32)), support::in_tensors(&file, tch::Device::Cpu, Dtype::F32)] {
            let mut together = sequences(&goldens(model), &engine);
            run(&mut engine, &mut together, 64);
            together.iter().for_each(|sequence| check(sequence, "from GGUF"));
        }
    });
}

#[test]
fn files_of_llama_cpp_give_the_reference_answers() {
    each(tiny::gguf_files(), |file| {
        support::golden_batch(file, &mut load(file, fixed(Dtype::F32)), 64);
        support::golden_batch(file, &mut support::in_tensors(file, tch::Device::Cpu, Dtype::F32), 64);
    });
}

#[test]
fn a_recurrent_state_is_not_rewound() {
    let mut engine = load(&support::repository().join("tests/data/tiny-qwen3-5"), fixed(Dtype::F32));
    support::execute(&mut engine, StepInput::new(vec![greedy_row(&[5; 9], 0, [0])])).unwrap();
    let error = support::execute(&mut engine, StepInput::new(vec![greedy_row(&[5], 8, [0])])).unwrap_err().to_string();
    assert!(error.contains("starts at position 8, but its recurrent state is that of position 9"), "{error}");
}

#[test]
fn wrong_steps_are_errors_and_the_engine_lives_on() {
    let mut engine = load(&small(), fixed(Dtype::F32));
    assert_eq!(support::execute(&mut engine, StepInput::default()).unwrap().rows, []);
    let mut refuse = |row: StepRow, word: &str| {
        let error = engine.execute(StepInput::new(vec![row]), &mut |_| panic!("nothing is computed")).unwrap_err();
        assert!(error.to_string().contains(word), "{error}");
    };
    refuse(greedy_row(&[300], 0, [0]), "token 300");
    refuse(greedy_row(&[], 0, [0]), "no tokens");
    refuse(greedy_row(&[1; 17], 0, [0]), "table of 1");
    refuse(greedy_row(&[1], 0, [SLOTS]), "slot 256");
    refuse(greedy_row(&[1], 512, [0]), "position 513");
    let mut good = sequences(&goldens(&small())[1..2], &engine);
    run(&mut engine, &mut good, 64);
    check(&good[0], "after wrong steps");
}

#[test]
fn settings_that_do_not_fit_are_refused() {
    let checkpoint = Checkpoint::open(&small()).unwrap();
    let refused = |settings| ModelEngine::load(&checkpoint, settings).map(|_| ()).unwrap_err();
    for slots in [0, usize::MAX] {
        assert!(matches!(refused(Settings { slots, ..fixed(Dtype::F32) }), ModelError::Slab(_)), "{slots}");
    }
    assert!(matches!(refused(Settings { block_tokens: 24, ..fixed(Dtype::F32) }), ModelError::BlockTokens(24)));
    for weights in [Weights::Bf16, Weights::Q8_0] {
        let compute = Compute { weights, ..Compute::fixed(1) };
        assert!(matches!(refused(settings(Dtype::F32, compute)), ModelError::ExactWeights), "{weights:?}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn batched_and_alone_in_any_chunks() {
        let own = settings(Dtype::F32, Compute { switch: Switch::Never, ..Compute::fixed(2) });
        each(tiny::sample(), |model| {
            [fixed(Dtype::F32), own].iter().for_each(|how| support::golden_rows(model, &mut load(model, *how)))
        });
    }

    #[test]
    fn cached_prefixes_give_the_same() {
        each(tiny::sample(), |model| support::cached_prefixes(model, &mut load(model, fixed(Dtype::F32)), 1));
    }

    #[test]
    fn bf16_stays_near() {
        each(tiny::sample(), |model| support::bf16_near(model, &mut load(model, fixed(Dtype::Bf16))));
    }

    /// With f32 activations all that differs is the KV. Of the greedy ids a few may differ, where the
    /// reference itself was not far from another.
    #[test]
    fn int8_kv_stays_near_f32() {
        let (equal, total) = (AtomicUsize::new(0), AtomicUsize::new(0));
        // The floor of equal tokens is for all models together: sparse ones differ more often, and are a larger part of a sample.
        each(tiny::all(), |model| {
            let mut engine = load(model, with_int8_kv(Dtype::F32));
            for chunk in [1, 16, 64] {
                let mut together = sequences(&support::goldens_for_rounding(model), &engine);
                together.iter_mut().for_each(|sequence| sequence.forced = true);
                run(&mut engine, &mut together, chunk);
                let error = |sequence: &Sequence| relative_error(&sequence.logits_first, &sequence.golden.logits_first);
                let mut errors: Vec<f32> = together.iter().map(error).collect();
                errors.sort_by(f32::total_cmp);
                // For some prompts a rounded score chooses another expert.
                let (usual, worst) = (errors[errors.len() / 2], errors[errors.len() - 1]);
                let room = if support::has_experts(model) { 0.15 } else { INT8_TOLERANCE };
                assert!(usual < INT8_TOLERANCE && worst < room, "{} in chunks of {chunk}: {errors:?}", model.display());
                for sequence in &together {
                    let pairs = sequence.output.iter().zip(&sequence.golden.output);
                    equal.fetch_add(pairs.filter(|(a, b)| a == b).count(), Relaxed);
                    total.fetch_add(sequence.output.len(), Relaxed);
                }
            }
        });
        let (equal, total) = (equal.into_inner(), total.into_inner());
        println!("int8 KV: {equal} of {total} greedy tokens are the reference's, told the right ones before them");
        assert!(equal * 100 >= total * 98, "{equal} of {total}");
    }

    /// What attention of chunks reads is what that of single tokens reads: bf16 activations go through the kernel for chunks where there is one.
    #[test]
    fn int8_kv_stays_near_bf16() {
        each(tiny::sample(), |model| {
            let mut engines = [fixed(Dtype::Bf16), with_int8_kv(Dtype::Bf16)].map(|how| load(model, how));
            for golden in support::goldens_for_rounding(model).iter().filter(|golden| golden.prompt.len() > 16) {
                let [plain, eight] = engines.each_mut().map(|engine| {
                    let mut one = sequences([golden], engine);
                    run(engine, &mut one, 64);
                    one.remove(0).logits_first
                });
                let (error, room) = (relative_error(&eight, &plain), if support::has_experts(model) { 0.15 } else { 0.1 });
                assert!(error < room, "{}: relative error {error}", model.display());
            }
        });
    }
}
