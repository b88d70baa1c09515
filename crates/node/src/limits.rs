//! The released paths of [`millrace_options::LimitFlags`].

#[cfg_attr(clippy, deprecated = "kept for programs written against a release")]
mod compat;

pub use millrace_options::Shared;

#[allow(deprecated)]
pub use self::compat::Limits;
