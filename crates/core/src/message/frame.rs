//! Everything that a link carries: the frozen [`Message`], and the kinds that protocol version 3 adds.

use super::{Message, Open, Options, Role, Scores, Ticket, TokenOut};

/// A control frame of any supported protocol version.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Frame {
    /// A message that every version knows.
    Message(Message),
    /// [`Message::Assign`] with options.
    Assign(Ticket, Options),
    /// [`Message::Open`] with options.
    Open(Ticket, Options),
    /// [`Message::Token`] with log probabilities.
    Token(TokenOut, Scores),
}

crate::kinds! {
    Frame extends Message;
    14 rev 2 since 3: (ticket, options) => { Self::Assign(ticket, options) }
    16 rev 2 since 3: (token, scores) => { Self::Token(token, scores) }
    19 rev 2 since 3: (ticket, options) => { Self::Open(ticket, options) }
}

impl Frame {
    /// An assignment, in the oldest form that can hold it.
    #[must_use]
    pub fn assign(ticket: Ticket, options: Options) -> Self {
        if options == Options::default() { Self::Message(Message::Assign(ticket)) } else { Self::Assign(ticket, options) }
    }

    /// The same frame for a peer of protocol 2, without its hints. `None` if that would change the answer.
    #[must_use]
    pub fn into_message(self) -> Option<Message> {
        match self {
            Self::Message(message) => Some(message),
            Self::Assign(ticket, options) => options.logits.is_plain().then_some(Message::Assign(ticket)),
            Self::Open(ticket, options) => options.logits.is_plain().then_some(Message::Open(Open { ticket })),
            Self::Token(..) => None,
        }
    }

    /// As [`Message::may_send`].
    #[must_use]
    pub const fn may_send(&self, role: Role) -> bool {
        match self {
            Self::Message(message) => message.may_send(role),
            Self::Assign(..) => matches!(role, Role::Coordinator),
            Self::Open(..) | Self::Token(..) => matches!(role, Role::Prefill | Role::Decode),
        }
    }
}
