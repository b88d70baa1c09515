//! Released functions that product code no longer calls.
#![allow(deprecated)]

use super::{Assignment, Frame, Options, Ticket};

impl Frame {
    /// An assignment, in the oldest form that can hold it.
    #[must_use]
    pub fn assign(ticket: Ticket, options: Options) -> Self {
        Self::Assignment(Assignment { options, ..Assignment::new(ticket) }).into_released()
    }
}
