//! Queries, keys and values of a layer whose heads have their own: one product, norms of heads where there are some, the rotary turn.

use millrace_checkpoint::Grouped;
use millrace_kernels::{Into, Norm, elementwise};

use crate::ModelError;
use crate::angles::Angles;
use crate::cpu::decoder::ALONE_MAX;
use crate::cpu::linear::{Linear, Loader, NormWeights};
use crate::cpu::matmul::Multiplier;

/// The weights.
pub(crate) struct Heads {
    /// Queries, keys and values of all heads, one after the other: `[(heads + 2 kv_heads) head_dim, hidden]`.
    pub(crate) qkv: Linear,
    /// Of each query head, of each key head.
    norms: Option<[NormWeights; 2]>,
    /// `[heads]`.
    pub(crate) sinks: Option<Vec<f32>>,
    /// Each query in `qkv` is followed by its head's output gate.
    gated: bool,
    heads: usize,
    kv_heads: usize,
    head_dim: usize,
}

impl Heads {
    pub(crate) fn load(loader: &Loader<'_>, prefix: &str, grouped: &Grouped) -> Result<Self, ModelError> {
        let (config, extras) = (loader.config(), loader.checkpoint.extras());
        let parts: &[&str] = if grouped.joined { &["qkv_proj"] } else { &["q_proj", "k_proj", "v_proj"] };
        let names: Vec<String> = parts.iter().map(|part| format!("{prefix}self_attn.{part}")).collect();
        let norm = |part: &str| loader.rms_norm(&format!("{prefix}self_attn.{part}"), config.norm.eps);
        Ok(Self {
            qkv: loader.linear(&names, config.attention.qkv_bias)?,
            norms: if grouped.norms { Some([norm("q_norm")?, norm("k_norm")?]) } else { None },
            sinks: extras.attention_sinks.then(|| loader.numbers(&format!("{prefix}self_attn.sinks"))).transpose()?,
            gated: extras.attention_gate,
            heads: config.attention.heads,
            kv_heads: grouped.kv_heads,
            head_dim: grouped.head_dim,
        })
    }

    /// `qkv`: `[tokens, heads + 2 kv_heads, head_dim]`. `gates`: `[tokens, heads, head_dim]`, or empty where there are none.
    pub(crate) fn project(
        &self,
        hidden: &[f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        angles: Option<&Angles>,
        [qkv, gates]: [&mut Vec<f32>; 2],
    ) -> Result<(), ModelError> {
        qkv.resize(hidden.len() / self.qkv.matrix.columns() * self.qkv.matrix.rows(), 0.0);
        multiplier.multiply(hidden, Some(norm), &self.qkv, Into::Set(qkv))?;
        if self.gated {
            self.take_gates(qkv, gates);
        }
        // Not `self` as a whole: it has LibTorch's tensors, which are no other thread's.
        let Self { norms, heads, kv_heads, head_dim, .. } = self;
        if norms.is_none() && angles.is_none() {
            return Ok(());
        }
        let width = (heads + 2 * kv_heads) * head_dim;
        let (isa, queries, turned) = (multiplier.products.isa(), heads * head_dim, (heads + kv_heads) * head_dim);
        multiplier.products.team().chunks(qkv, width, ALONE_MAX / width, |token, all| {
            let heads = &mut all[..turned];
            if let Some([query, key]) = norms {
                let (queries, keys) = heads.split_at_mut(queries);
                elementwise::norm(isa, query.get(), queries);
                elementwise::norm(isa, key.get(), keys);
            }
            match angles {
                None => {}
                Some(angles) if angles.dim() == *head_dim => angles.turn(token, heads),
                Some(angles) => heads.chunks_exact_mut(*head_dim).for_each(|head| angles.turn(token, &mut head[..angles.dim()])),
            }
        });
        Ok(())
    }

    /// Moves the gates out of `qkv` and closes the gaps.
    fn take_gates(&self, qkv: &mut Vec<f32>, gates: &mut Vec<f32>) {
        let (dim, vectors, mut kept) = (self.head_dim, 2 * (self.heads + self.kv_heads), 0);
        for index in 0..qkv.len() / dim {
            let vector = index * dim..(index + 1) * dim;
            if index % vectors < 2 * self.heads && index % 2 == 1 {
                gates.extend_from_slice(&qkv[vector]);
            } else {
                qkv.copy_within(vector, kept);
                kept += dim;
            }
        }
        qkv.truncate(kept);
    }
}
