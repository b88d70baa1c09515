//! From logits to tokens: the sampler, logits processors, log probabilities and the draft model.

pub(crate) mod draft;
pub(crate) mod edits;
pub(crate) mod grammar;
pub(crate) mod options;
mod processed;
pub(crate) mod processors;
pub mod sampler;
mod thinking;
