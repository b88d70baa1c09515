//! The cluster version: how far a log has come through the stored formats. It only rises, and links between processes do not use it.

use core::fmt;

/// A cluster version that this release can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterVersion(pub(super) u8);

impl ClusterVersion {
    /// The version before a log's first entry, since any release may have written that entry.
    pub const OLDEST: Self = Self(2);
    /// The version of every entry that this release writes.
    pub const CURRENT: Self = Self(8);

    /// The version with this number, if this release can read it.
    #[must_use]
    pub fn new(number: u8) -> Option<Self> {
        (Self::OLDEST.0..=Self::CURRENT.0).contains(&number).then_some(Self(number))
    }

    /// The version's number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
