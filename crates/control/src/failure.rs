//! Why a request failed, where its [`FailureKind`] does not say enough. The API chooses its error code by both.

use millrace_host::SHORTAGE_PREFIX;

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
    /// The reason for a node's rejection of a request. An engine reports its errors as text, so a shortage is known only by its words.
    pub(crate) fn of_rejection(detail: &str) -> Option<Self> {
        detail.contains(SHORTAGE_PREFIX).then_some(Self::MemoryShortage)
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_found_behind_the_operation_that_failed() {
        let detail = format!("structured output: {SHORTAGE_PREFIX} for the compiler's stack");
        assert_eq!(FailureReason::of_rejection(&detail), Some(FailureReason::MemoryShortage));
        assert_eq!(FailureReason::of_rejection("the images do not fit the prompt"), None);
    }
}
