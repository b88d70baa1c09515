//! The coordinator's rules, without I/O. Hidden modules are shared within the workspace and are not a stable API.

pub mod asked;
pub mod decisions;
#[doc(hidden)]
pub mod observe;
pub mod request;
#[doc(hidden)]
pub mod routing;
pub mod types;
