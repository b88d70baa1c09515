//! The operations that need a pass: the mixers, which use the pool, and the MLPs with their norms.

use tch::{Kind, Tensor};

use super::Run;
use super::inputs::{NOISE_VARIANCE, Step};
use super::limits::Operation;
use crate::ModelError;
use crate::backend::weights::{FeedForward, Layer, Mixer};
use crate::backend::{Backend, GraphMode, PassInput, Row};
use crate::cuda::Cuda;
use crate::cuda::backend::Pass;
use crate::cuda::recurrent::RecurrentStep;
use crate::cuda::residual::Residual;
use crate::cuda::weights::Linear;

/// Of the random hidden states. They are small, so that what an MLP adds can be read from the sum.
const HIDDEN_SCALE: f64 = 1.0 / 64.0;
/// The deviation of attention scores. A few tokens then weigh much, so a wrong scale or a missing token changes the result.
pub(super) const SCORE_DEVIATION: f64 = 2.0;
/// With a soft cap the deviation is at least this share of it, so that the cap matters.
const SOFTCAP_SHARE: f64 = 1.0 / 6.0;

impl Run<'_> {
    /// Every operation of every layer.
    pub(super) fn whole_pass(&mut self, step: &Step) -> Result<(), ModelError> {
        self.pass(step, |run, pass| {
            let embedded = run.backend.embed(pass, run.model.ends.as_ref()).and_then(|()| {
                let states = pass.hidden.states()?.shallow_clone();
                without_padding(pass, &states)
            });
            run.take(&format!("the embedding in {}", step.name), Operation::Single, embedded)?;
            run.layers().iter().try_for_each(|layer| {
                run.write_cache(pass, layer, &step.name)?;
                run.attend(pass, layer, &step.name)?;
                run.backend.write_back(pass, layer, &mut |_| ())?;
                run.mlp(pass, layer, &step.name)
            })
        })
    }

    /// Only attention. Nothing is written to the host.
    pub(super) fn attention_pass(&mut self, step: &Step) -> Result<(), ModelError> {
        self.pass(step, |run, pass| run.layers().iter().try_for_each(|layer| run.attend(pass, layer, &step.name)))
    }

    /// A decode step is padded as for a graph, but launches its operations.
    pub(super) fn pass(
        &mut self,
        step: &Step,
        operations: impl FnOnce(&mut Self, &mut Pass) -> Result<(), ModelError>,
    ) -> Result<(), ModelError> {
        let rows = step.rows(self.backend.layout, self.scope.vocab);
        let rows: Vec<Row> = rows.iter().map(|row| Row::new(row, true)).collect();
        self.backend.set_graph_mode(GraphMode::Eager);
        let mut pass = self.backend.begin(PassInput { rows: &rows, tail: None, prefetches: &[] })?;
        self.backend.replay(&mut pass)?;
        operations(self, &mut pass)
    }

    /// The first half of a layer, from random hidden states.
    pub(super) fn write_cache(&mut self, pass: &mut Pass, layer: &Layer<Cuda>, step: &str) -> Result<(), ModelError> {
        pass.hidden = Residual::new(self.hidden_states(pass)?);
        let (what, operation, result) = match &layer.mixer {
            Mixer::Attention(heads) => ("the query projection", Operation::Projected, self.backend.qkv(pass, layer, heads)),
            Mixer::Mla(mla) => ("the query projection", Operation::Projected, self.backend.mla_qkv(pass, layer, mla)),
            Mixer::ShortConv(conv) => ("the gated convolution", Operation::Projected, self.backend.short_conv(pass, layer, conv)),
            Mixer::DeltaNet(net) => {
                ("the delta rule", Operation::Staged, self.recur(pass, (layer, &net.input), |step| net.mix(step)))
            }
            Mixer::Mamba2(own) => {
                ("the selective scan", Operation::Staged, self.recur(pass, (layer, &own.input), |step| own.mix(step)))
            }
            Mixer::Sparse(_) | Mixer::SparseHeads(_) | Mixer::Absent => return Ok(()),
        };
        let mixed = result.and_then(|()| without_padding(pass, &pass.mixed.f_flatten(1, -1)?));
        self.take(&format!("{what} in {step}"), operation, mixed)?;
        match &layer.mixer {
            Mixer::Attention(heads) if heads.kv_heads == 0 => Ok(()),
            Mixer::Attention(_) | Mixer::Mla(_) => self.take(
                &format!("the new KV in {step}"),
                Operation::Cached,
                self.backend.pool.new_entries(layer.index, pass.rows),
            ),
            _ => Ok(()),
        }
    }

    /// A recurrence on a random projection. Its norm would amplify the rounding of a real one.
    fn recur(
        &mut self,
        pass: &mut Pass,
        (layer, input): (&Layer<Cuda>, &Linear),
        mix: impl FnOnce(&RecurrentStep) -> Result<Tensor, ModelError>,
    ) -> Result<(), ModelError> {
        let tokens = tokens(pass);
        let step = self.backend.recurrent_step(pass, layer, input)?;
        let mut projected = step.projected.f_narrow(0, 0, tokens)?;
        projected.f_copy_(&self.noise.next(&projected.size())?)?;
        pass.mixed = mix(&step)?;
        Ok(())
    }

    /// Random queries over random KV. Each head of each token is a row.
    pub(super) fn attend(&mut self, pass: &mut Pass, layer: &Layer<Cuda>, step: &str) -> Result<(), ModelError> {
        let (heads, dim, sinks, operation) = match &layer.mixer {
            Mixer::Attention(heads) => (heads.heads, heads.head_dim, heads.sinks.as_ref(), Operation::Attention),
            Mixer::Mla(mla) => (mla.heads, mla.shape.plain_dim + mla.shape.turned_dim, None, Operation::LatentAttention),
            _ => return self.sparse(pass, layer, step),
        };
        self.backend.pool.fill_contexts(layer.index, pass.rows, |sides| self.noise.next(sides))?;
        let queries = self.activations(&[tokens(pass), heads as i64, dim as i64])?.f_mul_scalar(self.query_gain(layer, dim)?)?;
        (pass.mixed, pass.gates) = (with_padding(pass, &self.for_reference(queries)?)?, None);
        let attended = self.backend.attend(pass, layer, sinks).and_then(|()| without_padding(pass, &pass.mixed));
        self.take(&format!("attention in {step}"), operation, attended)
    }

    /// The power of two that gives the scores their deviation, for queries of `dim` numbers.
    fn query_gain(&mut self, layer: &Layer<Cuda>, dim: usize) -> Result<f64, ModelError> {
        if let Some(gain) = self.scope.query_gains.get(&layer.index) {
            return Ok(*gain);
        }
        let terms = match &layer.mixer {
            Mixer::Mla(mla) => {
                let squares = mla.up.to_latent.f_to_kind(Kind::Float)?.f_square()?.f_sum(Kind::Float)?.f_double_value(&[])?;
                (mla.shape.turned_dim as f64 + squares / mla.heads as f64).max(1.0)
            }
            _ => dim as f64,
        };
        let deviation = f64::from(self.backend.pool.shape(layer.index).scale) * NOISE_VARIANCE * terms.sqrt();
        let wanted = SCORE_DEVIATION.max(self.backend.attention.model.softcap.unwrap_or(0.0) * SOFTCAP_SHARE);
        Ok(*self.scope.query_gains.entry(layer.index).or_insert((wanted / deviation).log2().round().exp2()))
    }

    /// What the MLP adds to random hidden states.
    fn mlp(&mut self, pass: &mut Pass, layer: &Layer<Cuda>, step: &str) -> Result<(), ModelError> {
        let (states, name) = (without_padding(pass, &self.hidden_states(pass)?)?, format!("the MLP in {step}"));
        let mut added = |backend: &mut Cuda, states: Tensor| {
            pass.hidden = Residual::new(with_padding(pass, &states)?);
            match &layer.mlp {
                FeedForward::Dense(mlp) => backend.mlp_add(pass, layer, mlp)?,
                FeedForward::Moe(moe) => backend.moe_add(pass, layer, moe)?,
                FeedForward::Absent => {}
            }
            Ok(pass.hidden.states()?.f_narrow(0, 0, states.size()[0])?.f_sub(&states)?)
        };
        if let FeedForward::Moe(_) = layer.mlp {
            return self.take_routed((&name, Operation::Projected), &states, added);
        }
        let result = added(self.backend, states);
        self.take(&name, Operation::Projected, result)
    }

    fn hidden_states(&mut self, pass: &Pass) -> Result<Tensor, ModelError> {
        with_padding(pass, &self.noise.next(&[tokens(pass), self.backend.hidden_size as i64])?.f_mul_scalar(HIDDEN_SCALE)?)
    }
}

/// Without the padding, which only one side may have.
pub(super) fn tokens(pass: &Pass) -> i64 {
    pass.rows.iter().map(|row| row.tokens.len() as i64).sum()
}

pub(super) fn without_padding(pass: &Pass, activations: &Tensor) -> Result<Tensor, ModelError> {
    Ok(activations.f_narrow(0, 0, tokens(pass).min(pass.plan.tokens()))?)
}

/// A copy, with zeros for the padding.
pub(super) fn with_padding(pass: &Pass, activations: &Tensor) -> Result<Tensor, ModelError> {
    let mut sides = activations.size();
    sides[0] = pass.plan.tokens() - sides[0];
    Ok(Tensor::f_cat(&[activations, &Tensor::f_zeros(sides, (activations.kind(), activations.device()))?], 0)?)
}
