//! Everything that a link carries: the frozen [`Message`], and the kinds that protocol version 3 adds.

use alloc::vec::Vec;

use super::{Fetch, Hits, Message, Offer, Open, Options, Role, Scores, Source, StoragePolicy, Ticket, TierLoad, TokenOut};
use crate::identity::Owner;
use crate::ids::AttemptId;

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
    /// [`Self::Open`] for a transfer that has the pages of sliding-window layers only from this block on.
    OpenWindow(Ticket, Options, u32),
    /// [`Self::Fetch`] that wants the pages of sliding-window layers only from this block on.
    FetchWindow(Fetch, u32),
    /// [`Message::Token`] with log probabilities.
    Token(TokenOut, Scores),
    /// From a node to every coordinator, each second and when it changes.
    Tiers(TierLoad),
    /// Before a request's first token, if any of its prompt was loaded.
    Hits(AttemptId, Hits),
    /// From a coordinator, once after a node has joined: the tenants that exist.
    Tenants(Vec<Owner>),
    /// From a coordinator: who takes over this node's prefixes, and whether it is being drained now.
    Successor(Option<Source>, bool),
    /// Asks a node for cached blocks.
    Fetch(Fetch),
    /// The holder sends the blocks before this one; `None` while it is still loading them.
    Fetching(AttemptId, Option<u32>),
    /// The asker wants no more of a fetch.
    FetchEnd(AttemptId),
    /// From a draining node to its successor.
    Offer(Offer),
    /// The successor has what it will take of the last offer.
    OfferDone,
    /// From a coordinator, before `Joined` and after each change.
    StoragePolicy(StoragePolicy),
    /// [`Self::Fetch`], to be sent layer after layer.
    FetchByLayer(Fetch),
}

crate::kinds! {
    Frame extends Message;
    14 rev 2 since 3: (ticket, options) => { Self::Assign(ticket, options) }
    16 rev 2 since 3: (token, scores) => { Self::Token(token, scores) }
    19 rev 2 since 3: (ticket, options) => { Self::Open(ticket, options) }
    50 rev 1 since 3: (load) => { Self::Tiers(load) }
    51 rev 1 since 3: (attempt, hits) => { Self::Hits(attempt, hits) }
    52 rev 1 since 3: (owners) => { Self::Tenants(owners) }
    53 rev 1 since 3: (successor, draining) => { Self::Successor(successor, draining) }
    54 rev 1 since 3: (fetch) => { Self::Fetch(fetch) }
    55 rev 1 since 3: (id, end) => { Self::Fetching(id, end) }
    56 rev 1 since 3: (id) => { Self::FetchEnd(id) }
    57 rev 1 since 3: (offer) => { Self::Offer(offer) }
    58 rev 1 since 3: () => { Self::OfferDone }
    60 rev 1 since 3: (ticket, options, from) => { Self::OpenWindow(ticket, options, from) }
    61 rev 1 since 3: (fetch, from) => { Self::FetchWindow(fetch, from) }
    65 rev 1 since 3: (policy) => { Self::StoragePolicy(policy) }
    66 rev 1 since 3: (fetch) => { Self::FetchByLayer(fetch) }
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
            _ => None,
        }
    }

    /// Whether it only concerns caching, so that a peer of protocol 2 can do without it.
    #[must_use]
    pub const fn is_about_tiers(&self) -> bool {
        use Frame::{Fetch, FetchEnd, Fetching, Hits, Offer, OfferDone, Successor, Tenants, Tiers};
        matches!(
            self,
            Tiers(_) | Hits(..) | Tenants(_) | Successor(..) | Fetch(_) | Fetching(..) | FetchEnd(_) | Offer(_) | OfferDone
        ) || matches!(self, Self::StoragePolicy(_) | Self::FetchByLayer(_) | Self::FetchWindow(..))
    }

    /// As [`Message::may_send`].
    #[must_use]
    pub const fn may_send(&self, role: Role) -> bool {
        match self {
            Self::Message(message) => message.may_send(role),
            Self::Assign(..) | Self::Tenants(_) | Self::Successor(..) | Self::StoragePolicy(_) => matches!(role, Role::Coordinator),
            Self::Open(..)
            | Self::OpenWindow(..)
            | Self::FetchWindow(..)
            | Self::Token(..)
            | Self::Tiers(_)
            | Self::Hits(..)
            | Self::Fetch(_)
            | Self::FetchByLayer(_)
            | Self::Fetching(..)
            | Self::FetchEnd(_)
            | Self::Offer(_)
            | Self::OfferDone => matches!(role, Role::Prefill | Role::Decode),
        }
    }
}
