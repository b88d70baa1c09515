//! How much memory this process may still take, and a budget that shares it between tenants.
//!
//! A failed allocation aborts the process and a full cgroup gets it killed, so code asks here before it allocates a size that a client
//! has chosen. Limits and usage are read from the kernel each time, because both change while the process runs. The crate
//! also has the one reader of the machine's cores and NUMA nodes.

mod allocator;
mod budget;
mod cgroup;
mod fair_cache;
mod limit;
pub mod topology;

pub use allocator::{fit_allocator_to_limits, keep_request_buffers};
pub use budget::{Budget, Hold, Reservation};
pub use fair_cache::FairCache;
pub use limit::SetAside;
pub use limit::{Limit, Shortage, check, check_margin};
