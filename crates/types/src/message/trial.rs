//! What a node and a gateway exchange about a request that may have ended a node. See `docs/design/fault-tolerance.md`.

use rkyv::{Archive, Deserialize, Serialize};

/// Whether a node may have died of a request.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Suspicion {
    /// No node has died under it since it last made progress.
    #[default]
    None,
    /// One more death would not be blamed on it. It starts together with others like it, but not during a [`Trial`].
    Weak,
    /// One more death may be blamed on it, so it starts in a [`Trial`] of its own.
    Strong,
}

/// A step of a [strong](Suspicion::Strong) suspect's trial. Only peers that know of suspects send or receive one.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trial {
    /// From the node: this suspect is next.
    Ready,
    /// From the gateway: it has noted that, and will count the node's death against the request.
    Begin,
    /// From the node: the suspect has passed, or pauses and will get another trial.
    Ended,
}
