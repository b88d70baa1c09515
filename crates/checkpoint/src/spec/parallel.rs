//! The ranks of a node, and which numbers of them a model allows. `split` gives each rank its part.

use std::ops::Range;

use super::{Attention, Cache, Layer, Mixer, Mlp, ModelSpec};

/// How a model is divided between the ranks of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Parallel {
    /// Ranks that share each layer.
    pub tensor: usize,
    /// Stages, each of which has a range of layers.
    pub pipeline: usize,
    /// The ranks of a stage hold whole routed experts, instead of a slice of each.
    pub expert: bool,
    /// Data-parallel ranks. Each has the whole model but for the routed experts, which all their ranks divide.
    pub data: usize,
}

/// One of the ranks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rank {
    /// All ranks.
    pub parallel: Parallel,
    /// Its number within its stage.
    pub tensor: usize,
    /// Its pipeline stage.
    pub stage: usize,
    /// Its data-parallel rank.
    pub data: usize,
}

/// Where a spec's layers are in the whole model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// Whose part it is.
    pub rank: Rank,
    /// The model's index of the spec's first layer.
    pub first_layer: usize,
    /// Layers of the whole model.
    pub model_layers: usize,
    /// Which of those are recurrent.
    pub recurrent_layers: Vec<usize>,
    /// In a rank's spec, the caches of each of those, undivided.
    pub(super) model_caches: Option<Vec<Vec<Cache>>>,
}

/// Sizes that a model does not allow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParallelError {
    /// The layers cannot be split between so many ranks.
    #[error("--tensor-parallel-size {size} {reason}; use {}", one_of(sizes))]
    Tensor {
        /// What was asked for.
        size: usize,
        /// What stands in the way.
        reason: String,
        /// The sizes that work.
        sizes: Vec<usize>,
    },
    /// A stage would have no layer.
    #[error("--pipeline-parallel-size {size} does not fit the model's {layers} layers; use 1 to {layers}")]
    Pipeline {
        /// What was asked for.
        size: usize,
        /// Layers of the model.
        layers: usize,
    },
    /// A stage would need the KV of another.
    #[error(
        "--pipeline-parallel-size {size} parts layer {layer} from layer {kv_from}, whose KV it shares; use --tensor-parallel-size"
    )]
    SharedKv {
        /// What was asked for.
        size: usize,
        /// The layer without a cache.
        layer: usize,
        /// The layer whose cache it reads.
        kv_from: usize,
    },
    /// Expert parallelism for a dense model.
    #[error("--enable-expert-parallel needs a mixture-of-experts model, and this one is dense")]
    NoExperts,
    /// The experts cannot be divided between so many data-parallel ranks.
    #[error("--data-parallel-size {size} {reason}")]
    Data {
        /// What was asked for.
        size: usize,
        /// What stands in the way.
        reason: String,
    },
}

impl Parallel {
    /// One rank with the whole model.
    pub const SINGLE: Self = Self::new(1, 1, false);

    /// Unchecked; see [`ModelSpec::check_parallel`].
    pub const fn new(tensor: usize, pipeline: usize, expert: bool) -> Self {
        Self { tensor, pipeline, expert, data: 1 }
    }

    /// The same for each of `data` data-parallel ranks.
    #[must_use]
    pub const fn with_data(self, data: usize) -> Self {
        Self { data, ..self }
    }

    /// The number of ranks.
    pub const fn world(self) -> usize {
        self.node_ranks().saturating_mul(self.data)
    }

    /// The ranks that compute one sequence. The cluster sees them as one node.
    pub const fn node_ranks(self) -> usize {
        self.tensor.saturating_mul(self.pipeline)
    }

    /// Ranks are numbered node by node, and within a node stage by stage.
    ///
    /// # Panics
    /// When there is no such rank.
    pub fn rank(self, index: usize) -> Rank {
        assert!(index < self.world(), "rank {index} of {}", self.world());
        let (data, index) = (index / self.node_ranks(), index % self.node_ranks());
        Rank { parallel: self, tensor: index % self.tensor, stage: index / self.tensor, data }
    }

    /// The ranks of one data-parallel rank, its leader first.
    pub fn ranks_of(self, data: usize) -> impl Iterator<Item = Rank> {
        self.ranks().filter(move |rank| rank.data == data)
    }

    /// With expert parallelism: which of `count` routed experts each rank of a stage holds, over all data-parallel ranks.
    pub fn expert_shares(self, count: usize) -> impl Iterator<Item = Range<usize>> {
        let parts = self.data * self.tensor;
        (0..parts).map(move |index| share(count, index, parts))
    }

    /// All ranks, the leader first.
    pub fn ranks(self) -> impl Iterator<Item = Rank> {
        (0..self.world()).map(move |index| self.rank(index))
    }
}

impl Default for Parallel {
    fn default() -> Self {
        Self::SINGLE
    }
}

impl Rank {
    /// Its number among all ranks.
    pub const fn index(self) -> usize {
        self.data * self.parallel.node_ranks() + self.stage * self.parallel.tensor + self.tensor
    }

    /// A node's first rank, which alone has the embedding and the LM head.
    pub const fn is_leader(self) -> bool {
        self.stage == 0 && self.tensor == 0
    }

    /// Whether it has the model's last layer.
    pub const fn is_last_stage(self) -> bool {
        self.stage + 1 == self.parallel.pipeline
    }

    /// Its share of `count` things that the ranks of a stage divide.
    pub(super) fn share(self, count: usize) -> Range<usize> {
        share(count, self.tensor, self.parallel.tensor)
    }

    /// Its share of `count` whole experts.
    pub(super) fn experts(self, count: usize) -> Range<usize> {
        share(count, self.data * self.parallel.tensor + self.tensor, self.parallel.data * self.parallel.tensor)
    }

    /// The KV heads that its query heads read. With fewer of them than ranks, several ranks have the same one.
    pub(super) fn kv_heads(self, count: usize) -> Range<usize> {
        let first = self.share(count).start;
        first..first + (count / self.parallel.tensor).max(1)
    }
}

impl ModelSpec {
    /// Whether the whole model can be divided so.
    pub fn check_parallel(&self, parallel: Parallel) -> Result<(), ParallelError> {
        let Parallel { tensor: size, pipeline, expert, data } = parallel;
        if expert && !self.has_experts() {
            return Err(ParallelError::NoExperts);
        }
        if let Some(reason) = self.tensor_obstacle(size, expert) {
            return Err(ParallelError::Tensor { size, reason, sizes: self.tensor_sizes(expert) });
        }
        if let Some(reason) = self.data_obstacle(parallel) {
            return Err(ParallelError::Data { size: data, reason });
        }
        let layers = self.layers.len();
        if !(1..=layers).contains(&pipeline) {
            return Err(ParallelError::Pipeline { size: pipeline, layers });
        }
        let parted = |stage: Range<usize>| {
            stage.clone().find_map(|layer| Some((layer, self.layers[layer].kv_from.filter(|source| *source < stage.start)?)))
        };
        match (0..pipeline).map(|stage| self.stage_layers(stage, pipeline)).find_map(parted) {
            Some((layer, kv_from)) => Err(ParallelError::SharedKv { size: pipeline, layer, kv_from }),
            None => Ok(()),
        }
    }

    /// The layers of one of so many stages. The last also takes all whose KV others read, if that leaves a layer for each other stage.
    pub(super) fn stage_layers(&self, stage: usize, stages: usize) -> Range<usize> {
        let (count, last) = (self.layers.len(), stages - 1);
        let first_read = self.layers.iter().filter_map(|layer| layer.kv_from).min();
        match first_read.filter(|first| (last..share(count, last, stages).start).contains(first)) {
            Some(first) if stage == last => first..count,
            Some(first) => share(first, stage, last),
            None => share(count, stage, stages),
        }
    }

    /// The tensor-parallel sizes that the model allows, ascending.
    pub fn tensor_sizes(&self, expert_parallel: bool) -> Vec<usize> {
        (1..=self.attention.heads).filter(|size| self.tensor_obstacle(*size, expert_parallel).is_none()).collect()
    }

    /// Whether any layer has routed experts.
    pub fn has_experts(&self) -> bool {
        self.layers.iter().any(|layer| matches!(layer.mlp, Mlp::Moe(_)))
    }

    fn data_obstacle(&self, Parallel { tensor, pipeline, expert, data }: Parallel) -> Option<String> {
        let count = |layer: &Layer| if let Mlp::Moe(moe) = &layer.mlp { Some(moe.shape.count) } else { None };
        let experts = self.layers.iter().filter_map(count).min().unwrap_or(0);
        match data {
            1 => None,
            _ if !expert => Some("needs --enable-expert-parallel on a node; for replicas, start several nodes".into()),
            _ if pipeline > 1 => Some("with --enable-expert-parallel does not work with --pipeline-parallel-size".into()),
            _ if (1..=experts).contains(&data.saturating_mul(tensor)) => None,
            _ => Some(format!("times --tensor-parallel-size {tensor} exceeds the model's {experts} experts")),
        }
    }

    fn tensor_obstacle(&self, size: usize, expert_parallel: bool) -> Option<String> {
        let of_layers = self.layers.iter().map(|layer| layer.obstacle(size, expert_parallel));
        undivided(size, self.attention.heads, "attention heads").or_else(|| of_layers.flatten().next())
    }
}

impl Layer {
    fn obstacle(&self, size: usize, expert_parallel: bool) -> Option<String> {
        let columns = self.ngrams.as_ref().map(|ngrams| ngrams.table.shape[1]).filter(|columns| *columns < size);
        let of_ngrams = columns.map(|columns| format!("exceeds the {columns} columns of the model's n-gram table"));
        self.mixer.obstacle(size).or(self.mlp.obstacle(size, expert_parallel)).or(of_ngrams)
    }
}

impl Attention {
    fn obstacle(&self, size: usize) -> Option<String> {
        undivided(size, self.kv_heads, "KV heads and is no multiple of them").filter(|_| !size.is_multiple_of(self.kv_heads))
    }
}

impl Mixer {
    fn obstacle(&self, size: usize) -> Option<String> {
        match self {
            Self::Attention(attention) => attention.obstacle(size),
            Self::SparseHeads(sparse) => sparse.attention.obstacle(size),
            Self::Mla(_) | Self::Absent => None,
            Self::Mamba2(mamba) => undivided(size, mamba.recurrence.shape.key_heads, "Mamba groups"),
            Self::ShortConv(conv) => undivided(size, conv.channels(), "convolution channels"),
            Self::Sparse(sparse) => undivided(size, sparse.compressed()?.groups, "output groups (o_groups)"),
            Self::DeltaNet(net) => undivided(size, net.recurrence.shape.key_heads, "linear-attention key heads"),
        }
    }
}

impl Mlp {
    /// Channels and experts may be divided unevenly, but every rank needs some.
    fn obstacle(&self, size: usize, expert_parallel: bool) -> Option<String> {
        let too_few = |count: usize, what: &str| (1..size).contains(&count).then(|| format!("exceeds the model's {count} {what}"));
        let narrow = |width: usize| too_few(width, "MLP channels");
        match self {
            Self::Absent => None,
            Self::Gated(mlp) => narrow(mlp.down.columns()),
            Self::Gelu(mlp) => narrow(mlp.down.columns()),
            Self::Moe(moe) if expert_parallel => too_few(moe.shape.count, "experts").or(narrow(moe.shape.shared_width)),
            Self::Moe(moe) => narrow(moe.shape.width).or(narrow(moe.shape.shared_width)),
        }
    }
}

fn undivided(size: usize, count: usize, what: &str) -> Option<String> {
    (!count.is_multiple_of(size)).then(|| format!("does not divide the model's {count} {what}"))
}

/// Part `index` of `parts` nearly equal ones. The first is never the longer, because the leader has more to hold.
fn share(count: usize, index: usize, parts: usize) -> Range<usize> {
    count * index / parts..count * (index + 1) / parts
}

/// "1, 2 or 4".
fn one_of(sizes: &[usize]) -> String {
    let words: Vec<String> = sizes.iter().map(usize::to_string).collect();
    match &words[..] {
        [most @ .., last] if !most.is_empty() => format!("{} or {last}", most.join(", ")),
        _ => words.concat(),
    }
}
