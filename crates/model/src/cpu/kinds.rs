//! The kinds of attention that a model's layers have, and a step's rows as each kind sees them.

use std::ops::Range;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::KvShard;
use millrace_types::layout::KvLayout;

use crate::Compute;
use crate::backend::{Row, attention_shape, host_element};
use crate::cpu::attend::{Attention, Batch, Form};
use millrace_types::layout::Dtype;

/// One [`Attention`] for all layers of the same heads and window.
pub(super) struct Kinds {
    pub(super) all: Vec<Attention>,
    /// `None` for a layer that no attention kernel computes.
    layers: Vec<Option<Attending>>,
}

/// What a layer attends over.
#[derive(Clone)]
pub(super) struct Attending {
    /// Index into [`Kinds::all`].
    pub(super) kind: usize,
    /// Of a block.
    pub(super) pages: Range<usize>,
}

/// A step's rows, once for each kind.
pub(super) struct Batches<'a> {
    pub(super) of_kinds: Vec<Batch<'a>>,
    tokens: usize,
}

impl Kinds {
    pub(super) fn new(spec: &ModelSpec, (whole, shard): (KvLayout, &KvShard), dtype: Dtype, compute: Compute) -> Self {
        let mut all: Vec<Attention> = Vec::new();
        let attending = |(index, layer): (usize, &millrace_checkpoint::spec::Layer)| {
            let (shape, placed) = (
                attention_shape(spec, index, whole.block_tokens, host_element(whole))?,
                &shard.caches_of(spec.kv_source(index))[0],
            );
            let form = Form::new(shape, (placed, shard), layer);
            let kind = all.iter().position(|known| known.form == form).unwrap_or_else(|| {
                all.push(Attention::new(form, spec.attention, dtype, compute));
                all.len() - 1
            });
            Some(Attending { kind, pages: placed.pages.clone() })
        };
        let layers = spec.layers.iter().enumerate().map(attending).collect();
        Self { all, layers }
    }

    pub(super) fn of(&self, layer: usize) -> Attending {
        self.layers[layer].clone().expect("the layer attends")
    }

    pub(super) fn batches<'a>(&self, step: &'a [Row<'a>]) -> Batches<'a> {
        let of_kinds = self.all.iter().map(|attention| Batch::new(step, attention)).collect();
        Batches { of_kinds, tokens: step.iter().map(|row| row.tokens.len()).sum() }
    }
}

impl Batches<'_> {
    /// Tokens of the step.
    pub(super) fn tokens(&self) -> usize {
        self.tokens
    }
}
