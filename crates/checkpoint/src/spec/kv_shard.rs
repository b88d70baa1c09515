//! Which bytes of a block one rank computes. Blocks have the same layout for any number of ranks, so each rank works on runs of their pages.

use std::ops::Range;

use millrace_core::layout::KvLayout;

use super::build::{conv_channels, value_heads};
use super::{Mixer, ModelSpec, Placement, Rank};
use crate::DeltaNet;

/// One rank's part of every block.
#[derive(Debug, Clone)]
pub struct KvShard {
    whole: KvLayout,
    placement: Placement,
    layers: Range<usize>,
    /// Of a page of keys and values.
    attention: Vec<PageRun>,
    /// Of a page with a recurrent state; empty if the rank has none.
    state: Vec<PageRun>,
}

/// Neighbouring bytes of a page that one rank works on.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PageRun {
    /// Where they are in the whole page.
    pub host: Range<usize>,
    /// Where they begin in a page that holds only the rank's runs, one after another.
    pub local: usize,
    /// The bytes of each of the block's tokens; `None` for a part of a recurrent state.
    pub token_bytes: Option<usize>,
    /// False if a lower rank has the same bytes.
    pub owned: bool,
}

impl KvShard {
    /// For a rank's spec, or a whole one. `whole` is the layout of the whole model.
    pub fn new(spec: &ModelSpec, whole: KvLayout) -> Self {
        let (placement, rank) = (spec.placement.clone(), spec.placement.rank);
        let state = spec.layers.iter().find_map(|layer| match &layer.mixer {
            Mixer::DeltaNet(net) => Some(state_runs(rank, &net.shape)),
            _ => None,
        });
        let layers = placement.first_layer..placement.first_layer + spec.layers.len();
        Self { whole, placement, layers, attention: attention_runs(rank, whole), state: state.unwrap_or_default() }
    }

    /// The layout of a pool that holds only this rank's part, as a device's does.
    pub fn layout(&self) -> KvLayout {
        KvLayout { layers: self.pages().count() as u16, kv_heads: self.kv_heads().len() as u16, ..self.whole }
    }

    /// Whether the rank has all of every block.
    pub fn is_whole(&self) -> bool {
        self.placement.rank.parallel.world() == 1
    }

    /// The model's layers that the rank computes.
    pub fn layers(&self) -> Range<usize> {
        self.layers.clone()
    }

    /// Its KV heads, of those of the whole layout.
    pub fn kv_heads(&self) -> Range<usize> {
        self.placement.rank.kv_heads(self.whole.kv_heads.into())
    }

    /// Its pages of a block, ascending. With LongRoPE each layer has two.
    pub fn pages(&self) -> impl Iterator<Item = usize> + use<> {
        let layers = self.layers();
        let versions = (0..usize::from(self.whole.layers)).step_by(self.placement.model_layers);
        versions.flat_map(move |first| first + layers.start..first + layers.end)
    }

    /// Its runs of a page of the block; none if the page is another stage's.
    pub fn runs(&self, page: usize) -> &[PageRun] {
        match page % self.placement.model_layers {
            layer if !self.layers.contains(&layer) => &[],
            layer if self.placement.recurrent_layers.contains(&layer) => &self.state,
            _ => &self.attention,
        }
    }

    /// The bytes of a page that the rank needs.
    pub fn reads(&self, page: usize) -> Vec<Range<usize>> {
        joined(self.runs(page).iter().map(|run| run.host.clone()))
    }

    /// The bytes of a page that come from this rank, and no other, when these tokens of the block are computed.
    pub fn writes(&self, page: usize, tokens: Range<usize>) -> Vec<Range<usize>> {
        joined(self.runs(page).iter().filter(|run| run.owned).map(|run| run.of_tokens(&tokens)).map(|(host, _)| host))
    }
}

impl PageRun {
    /// What these tokens of the block change of [`Self::host`], and where that begins in the rank's own page.
    pub fn of_tokens(&self, tokens: &Range<usize>) -> (Range<usize>, usize) {
        let part = self.token_bytes.map_or(0..self.host.len(), |bytes| tokens.start * bytes..tokens.end * bytes);
        (self.host.start + part.start..self.host.start + part.end, self.local + part.start)
    }
}

/// One run for the keys of each head, then one for its values.
fn attention_runs(rank: Rank, whole: KvLayout) -> Vec<PageRun> {
    let (total, vector) = (usize::from(whole.kv_heads), whole.vector_bytes());
    let (bytes, replicas) = (usize::from(whole.block_tokens) * vector, (rank.parallel.tensor / total).max(1));
    let runs = (0..whole.parts.count()).flat_map(|part| rank.kv_heads(total).map(move |head| part * total + head));
    let owned = rank.tensor.is_multiple_of(replicas);
    let run = |(index, run): (usize, usize)| PageRun {
        host: run * bytes..(run + 1) * bytes,
        local: index * bytes,
        token_bytes: Some(vector),
        owned,
    };
    runs.enumerate().map(run).collect()
}

/// The rank's matrices, its channels of each input that the convolution remembers, and the count of tokens ([`DeltaNet::state_lens`]).
/// Joined, they are a state of the rank's shape `own`.
fn state_runs(rank: Rank, own: &DeltaNet) -> Vec<PageRun> {
    let size = rank.parallel.tensor;
    let whole = DeltaNet { key_heads: own.key_heads * size, value_heads: own.value_heads * size, ..own.clone() };
    let mut parts = value_heads(&whole, whole.key_dim * whole.value_dim);
    (1..whole.conv_taps).for_each(|_| parts.extend(conv_channels(&whole)));
    let float = size_of::<f32>();
    let floats = rank.ranges(&parts).into_iter().map(|range| (range.start * float..range.end * float, true));
    let count = (whole.state_bytes() - float..whole.state_bytes(), rank.tensor == 0);
    let run = |local: &mut usize, (host, owned): (Range<usize>, bool)| {
        *local += host.len();
        Some(PageRun { local: *local - host.len(), host, token_bytes: None, owned })
    };
    floats.chain([count]).scan(0, run).collect()
}

/// Ascending ranges, with neighbours made one.
fn joined(ranges: impl Iterator<Item = Range<usize>>) -> Vec<Range<usize>> {
    let mut all: Vec<Range<usize>> = Vec::new();
    for range in ranges.filter(|range| !range.is_empty()) {
        match all.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => all.push(range),
        }
    }
    all
}
