//! The name of each filter, and its reason as an operator reads it. `docs/design/routing.md` lists them too.

/// Why a request cannot use a node. The variants are in the order in which they apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Filter {
    #[error("its lease has expired")]
    Dead,
    #[error("it has left the cluster")]
    Left,
    #[error("it has other weights than those that new requests use")]
    OtherWeights,
    #[error("it is cordoned")]
    Cordoned,
    #[error("it is draining")]
    Draining,
    #[error("it has no control connection to this gateway")]
    NoLink,
    #[error("it has not answered this gateway for over a second")]
    Silent,
    #[error("it is still reporting its stored blocks to the KV index")]
    Indexing,
    #[error("it has not sent its first heartbeat")]
    Starting,
    #[error("a request that is suspected of ending nodes runs only on the first rank of a data-parallel group")]
    TrialRank,
    #[error("a rank of its data-parallel group was lost under this request")]
    LostGroup,
    #[error("it has no vision encoder")]
    Images,
    #[error("it does not compute with LoRA adapters")]
    Adapters,
    #[error("the adapter has rank {rank}, and its --max-lora-rank is {max}")]
    AdapterRank { max: u32, rank: u32 },
    #[error("the prompt is longer than its context of {max} tokens")]
    Context { max: u32 },
    #[error("it has recently failed to load the adapter")]
    AdapterFailed,
    #[error("only other nodes have the adapter in their --lora-modules")]
    AdapterUndeclared,
    #[error("embeddings run on nodes of the other role")]
    EmbeddingRole,
    #[error("it would have to load the adapter, and a node that has it in memory is about as idle")]
    AdapterNotLoaded,
    #[error("other nodes compute the same prompt for another choice of the request")]
    OtherChoice,
    #[error("it has the prefill role, and the sequence that migrates is decoding")]
    PrefillRole,
    #[error("the sequence's KV has been copied to another node")]
    MigrationTarget,
    #[error("the sequence that migrates would have to wait there, and another node has free capacity")]
    NoCapacity,
    #[error("it shares its cores with another node, which takes all requests while they overlap")]
    SharedCores,
    #[error("the prompt needs {blocks} blocks, and its KV pool has {max}")]
    KvPool { blocks: u32, max: u32 },
}

impl Filter {
    /// The filter's name in `millctl route explain`. Scripts may rely on it.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Dead => "dead",
            Self::Left => "left",
            Self::OtherWeights => "other_weights",
            Self::Cordoned => "cordoned",
            Self::Draining => "draining",
            Self::NoLink => "no_link",
            Self::Silent => "silent",
            Self::Indexing => "indexing",
            Self::Starting => "starting",
            Self::TrialRank => "trial_rank",
            Self::LostGroup => "lost_group",
            Self::Images => "images",
            Self::Adapters => "adapters",
            Self::AdapterRank { .. } => "adapter_rank",
            Self::Context { .. } => "context",
            Self::AdapterFailed => "adapter_failed",
            Self::AdapterUndeclared => "adapter_undeclared",
            Self::EmbeddingRole => "embedding_role",
            Self::AdapterNotLoaded => "adapter_not_loaded",
            Self::OtherChoice => "other_choice",
            Self::PrefillRole => "prefill_role",
            Self::MigrationTarget => "migration_target",
            Self::NoCapacity => "no_capacity",
            Self::SharedCores => "shared_cores",
            Self::KvPool { .. } => "kv_pool",
        }
    }
}
