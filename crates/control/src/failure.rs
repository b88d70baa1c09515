//! Why a request failed, where its [`FailureKind`] does not say enough. The API chooses its error code by both.

use crate::types::FailureKind;

/// A cause within one [`FailureKind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureReason {
    /// The request has waited at the gateway, and its SLO cannot be met any more.
    SloMissed,
    /// The caches cannot hold another session.
    SessionsFull,
    /// The tenant has used up a limit since the request arrived.
    OverLimit,
    /// Nodes were lost under the request, and it may be retried after a wait.
    Suspended,
    /// No node has the memory to encode an image.
    ImageMemory,
    /// A node lacks memory at the moment, such as for a grammar.
    MemoryShortage,
}

impl FailureReason {
    /// The kind of a failure with this reason.
    #[must_use]
    pub const fn kind(self) -> FailureKind {
        match self {
            Self::SloMissed | Self::SessionsFull | Self::OverLimit => FailureKind::NoCapacity,
            Self::Suspended | Self::MemoryShortage => FailureKind::Rejected,
            Self::ImageMemory => FailureKind::TooLarge,
        }
    }

    /// What the client reads. A node's own words need no introduction.
    pub(crate) fn detail(self, explanation: &str) -> String {
        let introduction = match self {
            Self::SloMissed => "the SLO cannot be met: ",
            Self::SessionsFull => "the cluster cannot take another session: ",
            Self::OverLimit => "earlier requests have used up a limit: ",
            Self::Suspended => "the request is quarantined for a short time: ",
            Self::ImageMemory | Self::MemoryShortage => "",
        };
        [introduction, explanation].concat()
    }
}
