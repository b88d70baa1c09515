//! The parts of the forward pass that no backend owns.

pub(crate) mod load;
pub(crate) mod long_rope;
pub(crate) mod tail;
