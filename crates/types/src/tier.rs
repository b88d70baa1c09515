//! What nodes report about deleted KV records. The storage policy is in `millrace-scheduler`.

/// Why a record is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The tier, the tenant's quota or the file system is full.
    Space,
    /// A record before it in its chain is missing, so no request can use it.
    Orphan,
    /// An operator evicted it, or deleted its tenant.
    Operator,
}

/// Deleted records, by cause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Deleted([u64; 3]);

impl Deleted {
    /// Counts records.
    pub const fn count(&mut self, cause: Cause, records: u64) {
        self.0[cause as usize] += records;
    }

    /// The counts under their names in metrics.
    #[must_use]
    pub const fn by_cause(&self) -> [(&'static str, u64); 3] {
        [("space", self.0[0]), ("orphan", self.0[1]), ("operator", self.0[2])]
    }

    pub fn add(&mut self, other: &Self) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own += other);
    }
}
