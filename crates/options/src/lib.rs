//! Every flag of a node and every default of a device, each declared once, in a crate without LibTorch.
//!
//! | Command | Gets the flags by |
//! |---|---|
//! | `prefill-node`, `decode-node` | flattening [`NodeCommandLine`] |
//! | `millctl serve`, `local up`, `join` | accepting all [`declarations`] that they do not set themselves, and forwarding what was given |
//! | `millctl model show`, the planner | flattening [`StepFlags`], and taking other flags that they can apply with [`FromNode`] |
//!
//! To add a flag, add a field to one of the groups here, and read it in the node.

mod data_rank;
mod declarations;
pub mod defaults;
mod engine;
pub mod flags;
mod help;
mod hosts;
mod limits;
mod node;
pub mod parsers;
pub mod placement;
mod pool;
mod prices;
mod speculative;
mod step;
mod tiers;

pub use self::data_rank::DataRank;
pub use self::declarations::{FromNode, NodeCommandLine, Shared, declarations};
pub use self::engine::{DRAFT_TOKENS_MAX, Device, EngineFlags, FastPath, FastPathFlags, LoraFlags, ParallelFlags, Switch, Weights};
pub use self::help::with_summary;
pub use self::hosts::HostFlags;
pub use self::limits::LimitFlags;
pub use self::node::{CLUSTER_MODEL, KvTransport, NodeFlags};
pub use self::pool::{GpuMemoryFlags, PoolSize};
pub use self::prices::PriceList;
pub use self::speculative::{SpeculativeConfig, SpeculativeMethod};
pub use self::step::{StepFlags, StepSize};
pub use self::tiers::TierOptions;
