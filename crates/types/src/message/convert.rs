//! Converts between the frames that product code uses and the forms that protocols 2 and 3 have for them.

use super::{Assignment, FetchRequest, Frame, Message, Open, OpenTransfer, Options, ScoredToken, Ticket};
use crate::version::Version;

impl Frame {
    /// Replaces an older form of an assignment, an open, a fetch or a token by the current one.
    #[must_use]
    pub fn into_current(self) -> Self {
        let assignment = |ticket, options| Assignment { options, ..Assignment::new(ticket) };
        let open = |assignment, window_from| Self::OpenTransfer(OpenTransfer { window_from, ..OpenTransfer::new(assignment) });
        match self {
            Self::Message(Message::Assign(ticket)) => Self::Assignment(Assignment::new(ticket)),
            Self::Assign(ticket, options) => Self::Assignment(assignment(ticket, options)),
            Self::Message(Message::Open(Open { ticket })) => open(Assignment::new(ticket), 0),
            Self::Open(ticket, options) => open(assignment(ticket, options), 0),
            Self::OpenWindow(ticket, options, from) => open(assignment(ticket, options), from),
            Self::Fetch(fetch) => Self::FetchRequest(FetchRequest::new(fetch)),
            Self::FetchByLayer(fetch) => Self::FetchRequest(FetchRequest { by_layer: true, ..FetchRequest::new(fetch) }),
            Self::FetchWindow(fetch, window_from) => Self::FetchRequest(FetchRequest { window_from, ..FetchRequest::new(fetch) }),
            Self::Message(Message::Token(token)) => Self::ScoredToken(ScoredToken::new(token)),
            Self::Token(token, scores) => Self::ScoredToken(ScoredToken { scores, ..ScoredToken::new(token) }),
            frame => frame,
        }
    }

    /// The oldest form that protocol 3 has for this frame. Priority moves into `budget_us`, and hints without a place are dropped.
    /// A frame whose [`Self::min_version`] is newer stays as it is.
    #[must_use]
    pub fn into_released(self) -> Self {
        match self {
            frame if frame.min_version() > Version::V3 => frame,
            Self::Assignment(assignment) => match fold(assignment) {
                (ticket, options) if options == Options::default() => Message::Assign(ticket).into(),
                (ticket, options) => Self::Assign(ticket, options),
            },
            Self::OpenTransfer(open) => match (fold(open.assignment), open.window_from) {
                ((ticket, options), 0) if options == Options::default() => Message::Open(Open { ticket }).into(),
                ((ticket, options), 0) => Self::Open(ticket, options),
                ((ticket, options), from) => Self::OpenWindow(ticket, options, from),
            },
            Self::FetchRequest(request) => match request.window_from {
                0 if request.by_layer => Self::FetchByLayer(request.fetch),
                0 => Self::Fetch(request.fetch),
                from => Self::FetchWindow(request.fetch, from),
            },
            Self::ScoredToken(scored) if scored.scores.is_empty() => Message::Token(scored.token).into(),
            Self::ScoredToken(scored) => Self::Token(scored.token, scored.scores),
            frame => frame,
        }
    }

    /// The same frame for a peer of protocol 2, without its hints. `None` if that would change the answer.
    #[must_use]
    pub fn into_message(self) -> Option<Message> {
        match self.into_released() {
            Self::Message(message) => Some(message),
            Self::Assign(ticket, options) => options.logits.is_plain().then_some(Message::Assign(ticket)),
            Self::Open(ticket, options) => options.logits.is_plain().then_some(Message::Open(Open { ticket })),
            _ => None,
        }
    }
}

fn fold(assignment: Assignment) -> (Ticket, Options) {
    (Ticket { budget_us: assignment.shifted_budget_us(), ..assignment.ticket }, assignment.options)
}
