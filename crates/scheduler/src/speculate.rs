//! Speculative decoding in the scheduler: each sequence's drafts, and how many of their tokens a step verifies.
//! See `docs/design/speculation.md`.

mod budget;
mod draft;

pub(crate) use budget::{Budget, StepCost};
pub(crate) use draft::{Drafts, HeadRates};
