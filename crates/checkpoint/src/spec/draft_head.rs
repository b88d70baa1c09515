//! A trained draft head: a decoder of its own, and how its input follows from the model's hidden states (`docs/design/speculation.md`).

use millrace_types::layout::{Dtype, KvDtype, KvLayout};

use super::page_map::page_count;
use super::{Linear, ModelSpec, Norm, ParallelError, Rank, Weight};

/// At position `p` a head takes token `p` and the hidden state at `p - 1`, and predicts token `p + 1`. Nothing attends to position 0.
#[derive(Debug, Clone, PartialEq)]
pub struct HeadSpec {
    /// Its layers, of which only the first has a cache, and its final norm. Without [`ModelSpec::head`] it uses the model's LM head.
    pub decoder: ModelSpec,
    /// Whether it has the embedding of `decoder`. Otherwise it uses the model's.
    pub has_embedding: bool,
    /// It reads the model's hidden states after each of so many layers.
    pub taps: Vec<usize>,
    /// How those become one.
    pub combine: Combine,
    /// Of a token's embedding.
    pub embedding_norm: Norm,
    /// Of the hidden state, or of each of its streams. Qwen4's is of all streams together.
    pub hidden_norm: Norm,
    /// How the two norms' outputs enter the first layer.
    pub input: HeadInput,
    /// A later draft token takes the head's hidden state after the final norm, not before it.
    pub recycles_norm: bool,
    /// The model's token for each of the head's logits; empty if they are the same.
    pub token_ids: Vec<u32>,
}

/// From the tapped hidden states of a token to the one that the head takes.
#[derive(Debug, Clone, PartialEq)]
pub enum Combine {
    /// There is one, which goes through the model's final norm.
    FinalNorm,
    /// There is one, and the mean of its residual streams goes through the model's final norm.
    MeanOfStreams {
        /// The model's streams.
        streams: usize,
        /// The norm expects its input to be so many times too large.
        scale: f64,
    },
    /// There is one, with all its residual streams.
    Streams,
    /// `projection(norm(all))`, where each first goes through its own norm, if there are any.
    Projection {
        /// Of all together.
        norm: Option<Box<Norm>>,
        /// One for each, or none.
        tap_norms: Vec<Norm>,
        /// `[hidden, taps * the model's hidden]`.
        projection: Linear,
    },
}

/// What the first layer takes.
#[derive(Debug, Clone, PartialEq)]
pub enum HeadInput {
    /// MTP (arXiv 2412.19437, section 2.2): a projection of both side by side.
    Projected(Linear),
    /// DeepSeek-V4 and Qwen4: a projection of the embedding is added to a projection of each stream.
    Summed([Linear; 2]),
    /// EAGLE-3 (arXiv 2503.01840): attention takes both side by side, and is added to the hidden state.
    Concatenated {
        /// To the hidden state after its norm.
        normed_residual: bool,
    },
}

/// The pages that a head adds to each block of a model. They have the size of the model's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeadLayout {
    /// Of its decoder.
    pub kv: KvLayout,
    /// These follow, with the hidden state of the block's last computed token.
    pub state_pages: u16,
    /// Of that state.
    pub state_dtype: Dtype,
}

impl HeadLayout {
    /// Both kinds.
    pub const fn pages(&self) -> u16 {
        self.kv.layers + self.state_pages
    }
}

impl HeadSpec {
    /// Elements of the hidden state that it takes.
    pub fn state_width(&self) -> usize {
        self.decoder.streams() * self.decoder.hidden_size
    }

    /// `None` if the model's pages are too small for it.
    pub fn layout(&self, model: KvLayout) -> Option<HeadLayout> {
        let pages: Option<usize> = self.decoder.layers[0].caches.iter().map(|cache| page_count(cache, model)).sum();
        let (state_dtype, element_bytes) = if model.dtype == KvDtype::F32 { (Dtype::F32, 4) } else { (Dtype::Bf16, 2) };
        let (pages, state_pages) = (pages?, (self.state_width() * element_bytes).div_ceil(model.cell_bytes()));
        u16::try_from(usize::from(model.layers) + pages + state_pages).ok()?;
        Some(HeadLayout { kv: KvLayout { layers: pages as u16, ..model }, state_pages: state_pages as u16, state_dtype })
    }

    /// The part that `rank` holds. Only the leader combines the model's states, embeds tokens and gives logits.
    pub fn for_rank(&self, rank: Rank) -> Result<Self, ParallelError> {
        let mut own = Self { decoder: self.decoder.for_rank(rank)?, ..self.clone() };
        if !rank.is_leader() {
            (own.combine, own.has_embedding, own.decoder.head) = (Combine::Streams, false, None);
        }
        Ok(own)
    }

    /// Every tensor that it needs, beside those that it shares with the model.
    pub fn weights(&self) -> Vec<&Weight> {
        let mut all = self.decoder.weights();
        all.retain(|weight| self.has_embedding || !self.decoder.embedding.weights.contains(weight));
        all.extend(self.embedding_norm.tensors().chain(self.hidden_norm.tensors()));
        if let Combine::Projection { norm, tap_norms, projection } = &self.combine {
            all.extend(norm.as_deref().into_iter().chain(tap_norms).flat_map(Norm::tensors).chain(projection.tensors()));
        }
        match &self.input {
            HeadInput::Projected(both) => all.extend(both.tensors()),
            HeadInput::Summed(each) => all.extend(each.iter().flat_map(Linear::tensors)),
            HeadInput::Concatenated { .. } => {}
        }
        all
    }
}

impl ModelSpec {
    /// Whether it is a [`HeadSpec::decoder`].
    pub const fn is_draft_head(&self) -> bool {
        self.attention.first_position > 0
    }

    /// Its residual streams.
    pub fn streams(&self) -> usize {
        let mixed = self.hyper_connections.as_ref().map(|own| own.shape.count);
        mixed.or(self.stream_gates.as_ref().map(|own| own.count)).unwrap_or(1)
    }
}
