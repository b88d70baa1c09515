//! How much memory the process may use, and how much of it the KV pools get.

pub(crate) mod page_lock;
pub mod pool_size;
pub(crate) mod room;
