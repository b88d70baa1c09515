//! Protocol versions. One number covers messages, log entries and state snapshots.
//!
//! A link uses the newest version that both peers support. The log uses the replicated cluster version
//! (`Cluster::version`). See `docs/upgrades.md`.

use core::fmt;

/// A protocol version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u8);

impl Version {
    /// A message, command or answer is an archive of its whole enum.
    pub const V2: Self = Self(2);
    /// Each kind is archived separately ([`crate::kinds`]).
    pub const V3: Self = Self(3);
    /// Options are tagged entries. The log and its snapshots are those of version 3 until a tenant has settings.
    pub const V4: Self = Self(4);
    /// A KV transfer may leave out recurrent states, as it does old sliding windows. The frames are those of version 4.
    pub const V5: Self = Self(5);
    /// Adds processed log probabilities, notices of removed adapters, and the choice of weights in the log.
    pub const V6: Self = Self(6);
    /// Adds usage, and changes of single API keys, to the log. The frames are those of version 6.
    pub const V7: Self = Self(7);
    /// The oldest version this build supports.
    pub const MIN: Self = Self::V2;
    /// The newest version this build supports.
    pub const MAX: Self = Self::V7;

    /// The version with this number, if this build supports it.
    #[must_use]
    pub fn new(number: u8) -> Option<Self> {
        (Self::MIN.0..=Self::MAX.0).contains(&number).then_some(Self(number))
    }

    /// The version's number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The newest version up to this one that the cluster version reaches by itself. It rises further only when a feature that
    /// needs it is used, so until then a release can be rolled back.
    #[must_use]
    pub fn for_log(self) -> Self {
        self.min(Self::V3)
    }

    /// This version and all older supported ones, newest first.
    pub fn and_older(self) -> impl Iterator<Item = Self> {
        (Self::MIN.0..=self.0).rev().map(Self)
    }
}

/// The version of a log that has never raised it.
impl Default for Version {
    fn default() -> Self {
        Self::V2
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
