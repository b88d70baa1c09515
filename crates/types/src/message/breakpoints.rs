//! The places in a prompt at which a later prompt is likely to resume.
//!
//! A model with sliding windows or recurrent layers can resume only where its state was kept. The gateway finds these places from
//! the chat template, because a node knows no messages.

use rkyv::{Archive, Deserialize, Serialize};

use super::numbered::numbered;

numbered! {
    /// What ends at a [`Breakpoint`].
    BreakpointKind {
        /// The system prompt and the tools, which other conversations share.
        System = 1, "system";
        /// The last question. The next question's prompt may differ from there on, because templates drop earlier reasoning.
        Question = 2, "question";
        /// The previous turn, so that the last message can be edited.
        PreviousTurn = 3, "previous_turn";
        /// The last message, before the template opens the answer.
        Opening = 4, "opening";
    }
}

/// A prefix of a prompt whose state a node keeps.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Breakpoint {
    /// The length of the prefix.
    pub tokens: u32,
    kind: u8,
}

impl Breakpoint {
    /// The breakpoints of one request that a node heeds.
    pub const MAX: usize = 8;

    /// A breakpoint after so many tokens.
    #[must_use]
    pub const fn new(kind: BreakpointKind, tokens: u32) -> Self {
        Self { tokens, kind: kind as u8 }
    }

    /// What ends there.
    #[must_use]
    pub const fn kind(&self) -> BreakpointKind {
        BreakpointKind::from_number(self.kind)
    }
}
