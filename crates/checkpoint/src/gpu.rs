//! The estimate of a model's GPU memory. Nodes, `millctl model show` and the simulator all size a KV pool from it.
//!
//! A [`Footprint`] has what each rank needs, and [`Footprint::fit`] lowers the default limits until a useful pool is left. It reads no
//! weights. A node also measures its largest step, and takes the smaller of the two pools.

mod advice;
mod fit;
mod footprint;
mod step;
mod tower;
mod weights;

pub use self::advice::{data_parallel_layouts, layout_advice, layouts};
pub use self::fit::{Fit, GpuLimits, LimitRange, Target};
pub use self::footprint::{Footprint, HOST_POOL_RATIO, HeadNeeds, RankNeeds, default_host_blocks, fullest_ranks, widen};
pub use self::step::Kernels;
pub(crate) use self::step::StepCost;
pub use self::tower::TowerNeeds;
pub use self::weights::{GpuWeights, MARLIN_TILE_COLUMNS, MARLIN_TILE_OUTPUTS};

/// What the driver keeps of the memory that `nvidia-smi` shows. CUDA reports only the rest.
pub const DRIVER_BYTES: u64 = 470 << 20;
