//! The forward pass of a draft head: a [`Decoder`] of its own, between its input projection and the LM head.
//!
//! It borrows the model's embedding and LM head unless it has its own, so only the leader, which has those, embeds and predicts.

mod load;

use std::any::Any;
use std::cell::Cell;

use tch::{Kind, Tensor};

pub(crate) use self::load::{HeadSetup, load_head};
use super::{Decoder, Running, SharedExperts};
use crate::ModelError;
use crate::backend::weights::{Ends, Norm};
use crate::backend::{Backend, GraphMode, PassInput, Row, Tail, TensorOps};
use crate::gated_streams::GatedStreams;
use crate::hyper_connections::HyperConnections;

/// A head in either backend. `model` is [`Forward::ends`](super::Forward::ends), of the same backend. Tensors are in f32.
pub(crate) trait HeadForward: Send {
    /// The states that it takes, from the model's [tapped](super::Forward::tapped) ones.
    fn combine(&mut self, tapped: &Tensor, model: &dyn Any) -> Result<Tensor, ModelError>;

    /// Caches `rows`, with the state of the position before each token. Gives the hidden states of those that sample, if any do.
    /// Only rows of one token may sample. Only the leader has `model`.
    fn forward(&mut self, rows: &[Row], states: Tensor, model: Option<&dyn Any>) -> Result<Option<Tensor>, ModelError>;

    /// From such hidden states.
    fn predict(&mut self, hidden: &Tensor, model: &dyn Any) -> Result<Prediction, ModelError>;

    /// See [`Backend::decide_graph`].
    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode;

    /// See [`Backend::set_graph_mode`].
    fn set_graph_mode(&mut self, mode: GraphMode);

    /// See [`Backend::graph_fault`].
    fn graph_fault(&self) -> Option<&str>;

    /// Its decoder, as a part of a data-parallel group.
    fn experts(&mut self) -> &mut dyn SharedExperts;

    /// On the leader of a data-parallel rank: computes the head's experts for a round of the others.
    fn serve(&mut self, _round: crate::backend::exchange::Round) -> Result<(), ModelError> {
        Err(ModelError::other("this data-parallel rank has no part of the other ranks' draft head".into()))
    }
}

/// What a head gives for the rows that draft.
pub(crate) struct Prediction {
    /// Over its own vocabulary.
    pub(crate) logits: Tensor,
    /// What the next draft token takes.
    pub(crate) states: Tensor,
}

/// See [`millrace_checkpoint::spec::HeadSpec`].
struct Head<B: Backend> {
    decoder: Decoder<B>,
    combine: Combine<B>,
    input: Input<B>,
    /// With only its own embedding.
    embedding: Option<Ends<B>>,
    streams: Option<HyperConnections>,
    gated_streams: Option<GatedStreams<B>>,
    norm: Norm<B>,
    lm_head: Option<B::Linear>,
    recycles_norm: bool,
}

enum Combine<B: Backend> {
    FinalNorm,
    MeanOfStreams { streams: i64, scale: f64 },
    Streams,
    Projection { norm: Option<Norm<B>>, tap_norms: Vec<Norm<B>>, projection: B::Linear },
}

struct Input<B: Backend> {
    embedding_norm: Norm<B>,
    hidden_norm: Norm<B>,
    hidden_norm_width: i64,
    fusion: Fusion<B>,
}

enum Fusion<B: Backend> {
    Projected(B::Linear),
    Summed([B::Linear; 2]),
    Concatenated { normed_residual: bool },
}

fn ends<B: Backend>(model: &dyn Any) -> &Ends<B> {
    model.downcast_ref().expect("a head has the backend of its model")
}

impl<B: TensorOps> Input<B> {
    /// Replaces the states in `hidden` with the input of the first layer. Returns what its mixer is added to, if that differs.
    fn apply(&self, backend: &mut B, pass: &mut B::Pass<'_>, embedding: Option<&Ends<B>>) -> Result<Option<Tensor>, ModelError> {
        let states = backend.states(pass)?;
        backend.embed(pass, embedding)?;
        let embedded = backend.normed_states(pass, &self.embedding_norm)?;
        let (tokens, width) = embedded.size2()?;
        let normed = B::norm(&self.hidden_norm, &states.f_view([-1, self.hidden_norm_width])?)?.f_view([-1, width])?;
        let (input, residual) = match &self.fusion {
            Fusion::Projected(both) => (backend.matmul(both, &Tensor::f_cat(&[embedded, normed], 1)?)?, None),
            Fusion::Summed([of_embedding, of_stream]) => {
                let streams = backend.matmul(of_stream, &normed)?.f_view([tokens, -1, width])?;
                (streams.f_add(&backend.matmul(of_embedding, &embedded)?.f_unsqueeze(1)?)?.f_flatten(1, 2)?, None)
            }
            Fusion::Concatenated { normed_residual } => {
                (Tensor::f_cat(&[&embedded, &normed], 1)?, Some(if *normed_residual { normed } else { states }))
            }
        };
        backend.set_states(pass, input)?;
        Ok(residual)
    }
}

impl<B: TensorOps> HeadForward for Head<B> {
    fn combine(&mut self, tapped: &Tensor, model: &dyn Any) -> Result<Tensor, ModelError> {
        let (norm, tap_norms, projection) = match &self.combine {
            Combine::FinalNorm => return B::norm(&ends::<B>(model).norm, tapped),
            Combine::MeanOfStreams { streams, scale } => {
                let mean = tapped.f_unflatten(1, [*streams, -1])?.f_mean_dim(1, false, Kind::Float)?;
                return B::norm(&ends::<B>(model).norm, &mean.f_mul_scalar(*scale)?);
            }
            Combine::Streams => return Ok(tapped.shallow_clone()),
            Combine::Projection { norm, tap_norms, projection } => (norm, tap_norms, projection),
        };
        let mut all = norm.as_ref().map_or_else(|| Ok(tapped.shallow_clone()), |norm| B::norm(norm, tapped))?;
        if !tap_norms.is_empty() {
            let each = all.f_chunk(tap_norms.len() as i64, 1)?;
            let normed = tap_norms.iter().zip(&each).map(|(norm, tap)| B::norm(norm, tap));
            all = Tensor::f_cat(&normed.collect::<Result<Vec<_>, _>>()?, 1)?;
        }
        self.decoder.backend.matmul(projection, &all)
    }

    fn forward(&mut self, rows: &[Row], states: Tensor, model: Option<&dyn Any>) -> Result<Option<Tensor>, ModelError> {
        let (tail, embedding) = (Tail::of(rows), self.embedding.as_ref().or(model.map(ends)));
        let (input, decoder) = (PassInput { rows, tail: tail.as_ref(), prefetches: &[] }, &mut self.decoder);
        let (report, cancelled, mut has_hidden) = (&mut |_| (), &Cell::new(false), true);
        let mut run = Running { pass: decoder.backend.begin(input)?, input, backup: None, report, cancelled };
        decoder.backend.set_hidden(&mut run.pass, states)?;
        decoder.launch(&mut run, |decoder, run| {
            decoder.residual = self.input.apply(&mut decoder.backend, &mut run.pass, embedding)?;
            has_hidden = decoder.layers(run)?;
            Ok(())
        })?;
        let hidden = has_hidden.then(|| decoder.backend.hidden(&mut run.pass)).transpose()?;
        decoder.backend.finish(run.pass, run.report)?;
        Ok(hidden)
    }

    fn predict(&mut self, hidden: &Tensor, model: &dyn Any) -> Result<Prediction, ModelError> {
        let merged = match (&self.streams, &self.gated_streams) {
            (Some(streams), _) => streams.merged(hidden)?,
            (None, Some(streams)) => streams.merged(&mut self.decoder.backend, hidden)?,
            (None, None) => hidden.shallow_clone(),
        };
        let normed = B::norm(&self.norm, &merged)?;
        let logits = self.decoder.backend.matmul(self.lm_head.as_ref().unwrap_or_else(|| ends::<B>(model).head()), &normed)?;
        Ok(Prediction { logits, states: if self.recycles_norm { normed } else { hidden.shallow_clone() } })
    }

    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode {
        self.decoder.backend.decide_graph(rows)
    }

    fn set_graph_mode(&mut self, mode: GraphMode) {
        self.decoder.backend.set_graph_mode(mode);
    }

    fn graph_fault(&self) -> Option<&str> {
        self.decoder.backend.graph_fault()
    }

    fn experts(&mut self) -> &mut dyn SharedExperts {
        &mut self.decoder
    }
}
