//! LoRA on the CPU: after a matmul, each run of tokens with one adapter adds its low-rank part. Threads take whole runs.

use std::collections::HashMap;
use std::sync::Arc;

use millrace_kernels::low_rank::LowRank;
use millrace_kernels::{Norm, Products, elementwise};

use crate::backend::Row;
use crate::cpu::linear::Linear;
use crate::lora::{Run, Store};
use crate::{Dtype, ModelError};

/// Tokens of a prompt that a thread takes at a time.
const TASK_TOKENS_MAX: usize = 16;

/// By a matmul's key: each delta with its first output.
type Weights = HashMap<u64, Vec<(usize, LowRank)>>;

/// The loaded adapters, and those of the pass that is being computed.
pub(crate) struct Lora {
    pub(crate) store: Arc<Store<Weights>>,
    runs: Vec<Run<Weights>>,
}

impl Lora {
    pub(crate) fn new(dtype: Dtype) -> Self {
        let store = Store::new(move |deltas| {
            let mut weights = Weights::new();
            for delta in deltas {
                let delta = delta?;
                let pair = LowRank::new(delta.rank, [&delta.down, &delta.up], dtype == Dtype::F32);
                weights.entry(delta.key).or_default().push((delta.first_output, pair));
            }
            Ok(weights)
        });
        Self { store, runs: Vec::new() }
    }

    /// From now on matmuls see the tokens of `rows`.
    pub(crate) fn select(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        self.runs = self.store.runs(rows)?;
        Ok(())
    }

    /// Whether any token's adapter changes this matmul.
    pub(crate) fn adapts(&self, linear: &Linear) -> bool {
        self.runs.iter().any(|run| run.weights.contains_key(&linear.key))
    }

    /// Adds the adapters' part of `linear(norm(x))` to `out`.
    pub(crate) fn add(&self, products: &Products, (x, norm): (&[f32], Option<Norm<'_>>), linear: &Linear, mut out: &mut [f32]) {
        let (inputs, width, isa) = (linear.matrix.columns(), linear.matrix.rows(), products.isa());
        let (mut tasks, mut taken) = (Vec::new(), 0);
        for Run { tokens, weights } in &self.runs {
            let Some(deltas) = weights.get(&linear.key) else { continue };
            let (own, rest) = std::mem::take(&mut out)[(tokens.start - taken) * width..].split_at_mut(tokens.len() * width);
            let x = x[tokens.start * inputs..tokens.end * inputs].chunks(TASK_TOKENS_MAX * inputs);
            tasks.extend(x.zip(own.chunks_mut(TASK_TOKENS_MAX * width)).map(|(x, out)| (x, deltas, out)));
            (out, taken) = (rest, tokens.end);
        }
        products.team().chunks(&mut tasks, 1, 1, |_, task| {
            let (x, deltas, out) = &mut task[0];
            let normed = norm.map(|norm| {
                let mut normed = x.to_vec();
                elementwise::norm(isa, norm, &mut normed);
                normed
            });
            deltas.iter().for_each(|(first_output, pair)| pair.add(isa, normed.as_deref().unwrap_or(x), out, *first_output));
        });
    }
}
