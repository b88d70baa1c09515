//! SmolLM2-135M-Instruct, from its Q4_1 GGUF file, against transformers on the same weights.
//!
//! A few rows run by default. `MILLRACE_GOLDEN=FILE` runs all rows of a file; the shares are printed (`--nocapture`).
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;

use millrace_model::{Compute, ModelEngine, Settings};
use millrace_options::Switch;
use millrace_types::layout::Dtype;

use crate::support::{Golden, load, read_golden, repository, run, sequences, settings};

/// The rows that run by default; the end-to-end tests use the rest.
const ROWS: [&str; 6] = ["one_token", "capital", "chinese", "block_17", "block_129", "chat_hello"];

fn engine(dtype: Dtype) -> ModelEngine {
    let default = PathBuf::from(std::env::var("HOME").unwrap()).join(".cache/millrace/models/smollm2-135m-instruct.gguf");
    let model = std::env::var("MILLRACE_MODEL").map_or(default, PathBuf::from);
    assert!(model.is_file(), "{} is not there; `make setup-q4` fetches it", model.display());
    let compute = Compute { threads: 2, switch: Switch::Never, ..Compute::default() };
    load(&model, Settings { slots: 1024, ..settings(dtype, compute) })
}

fn goldens() -> Vec<Golden> {
    if let Some(file) = std::env::var_os("MILLRACE_GOLDEN") {
        return read_golden(file.as_ref());
    }
    let all = read_golden(&repository().join("tests/data/smollm2-135m.jsonl"));
    ROWS.map(|name| all.iter().find(|row| row.name == name).expect(name).clone()).into()
}

mod slow {
    use super::*;

    #[test]
    fn bf16_mostly_gives_the_reference_ids() {
        let mut engine = engine(Dtype::Bf16);
        let (mut equal, mut total) = (0, 0);
        for golden in goldens() {
            let mut one = sequences([&golden], &engine);
            one[0].forced = true;
            run(&mut engine, &mut one, 512);
            equal += one[0].output.iter().zip(&golden.output).filter(|(a, b)| a == b).count();
            total += golden.output.len();
        }
        assert!(equal * 10 >= total * 9, "{equal} of {total}");
    }

    #[test]
    fn f32_batched_and_chunked_gives_the_reference_ids() {
        let mut engine = engine(Dtype::F32);
        let mut all = sequences(&goldens(), &engine);
        run(&mut engine, &mut all, 48);
        all.iter().for_each(|s| s.golden.assert_same(&s.output, "batched"));
    }
}
