//! KV storage below the pool: a node's own disk, and storage that several nodes mount (`docs/design/kv-tiers.md`).
//!
//! A [`Store`] decides what is written, kept and dropped. It asks its driver for [`Job`]s and learns their results as [`Done`].

mod index;
mod quotas;
pub mod record;
mod retention;
pub mod run;
pub mod shared;
mod store;
mod sweep;
#[cfg(test)]
mod tests;

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

pub(crate) use index::Extent;
pub use index::Index;
use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, Slot};
use millrace_types::layout::{KvLayout, Windows};
use millrace_types::message::{Evict, StorageFault};
use millrace_types::tier::Deleted;
pub use quotas::Quotas;
pub(crate) use retention::Retention;
pub(crate) use store::{BlockRead, ChainUse, Conditions, Demand, Event, Hidden, Store};
pub use sweep::{Step, Sweep, Want};

use self::index::Listed;
use self::run::{BatchRead, FoundRun, Location, RunWrite};

/// The size of a full run.
const RUN_BYTES: u64 = 64 << 20;
/// Most turns of an agent follow the one before within this time.
const WRITE_DELAY_US: u64 = 30_000_000;
/// A smaller pool evicts too soon for a delay to save writes.
const DELAYING_POOL_BYTES: u64 = 4 << 30;
/// Plain records keep every window that was ever valuable, and every recurrent state, so a hit can end at more places. That takes
/// space, so only chains up to this length get them.
const PLAIN_WINDOWED_TOKENS_MAX: usize = 512;
/// Each slice also reads the 4 KiB or more in which its record begins.
const SLICE_BYTES_MIN: u64 = 32 << 10;

/// A kind of storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Medium {
    /// Only this node uses it, so the node knows its contents.
    Disk,
    /// Other nodes write and delete there, too.
    Shared,
}

impl Medium {
    /// Its name in logs and metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Shared => "shared",
        }
    }
}

/// How much a tier may hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// All records together.
    pub bytes: u64,
    /// The records of a tenant that has no quota of its own.
    pub tenant_bytes: u64,
}

impl Limits {
    /// Without a quota, one tenant may fill the tier.
    #[must_use]
    pub fn new(bytes: u64, tenant_bytes: Option<u64>) -> Self {
        Self { bytes, tenant_bytes: tenant_bytes.unwrap_or(bytes).min(bytes) }
    }
}

/// A node's storage tiers. The default has none.
#[derive(Clone, Copy, Debug, Default)]
pub struct TierConfig {
    /// Its disk.
    pub disk: Option<Limits>,
    /// Its shared storage.
    pub shared: Option<Limits>,
    /// Whether it reads shared storage for a prefill node (DualPath).
    pub forwards: bool,
    /// Bytes of one record ([`record::Format::bytes`]).
    pub record_bytes: u64,
    /// Bytes of a bare record: one without window pages. `None` for a model without windows.
    pub bare_record_bytes: Option<u64>,
    /// The rate to which the driver holds its reads.
    pub read_bytes_per_s: Option<u64>,
    /// The most records in a [`run`] on the disk. A disk needs 1 to [`run::BLOCKS_MAX`].
    pub run_blocks: usize,
    /// Bytes of a record that has only [window pages](run::RunPages::Window).
    pub window_record_bytes: u64,
    /// How long a chain is idle before it is written.
    pub write_delay_us: u64,
    /// The most blocks that the node lists in the cluster's KV index. With `None` it lists all.
    pub index_share: Option<u32>,
    /// The records of a run on shared storage, which needs 1 to [`run::BLOCKS_MAX`].
    pub shared_run_blocks: usize,
    /// A chain of fewer blocks gets plain records there, which keep their windows for as long as they last.
    pub plain_blocks: usize,
    /// The blocks whose windows a hit needs.
    pub hit_window_blocks: usize,
    /// Whether the windows are recurrent states.
    pub has_states: bool,
    /// The least bytes of a [slice](run::Slice) of a record. With 0 records are read whole.
    pub slice_bytes_min: u64,
    /// Whether the driver can read a batch from the disk straight into [its slots](BatchRead::slots).
    pub reads_into_slots: bool,
}

/// The sizes from which a node's [`TierConfig`] follows.
#[derive(Clone, Copy, Debug)]
pub struct NodeSizes {
    pub layout: KvLayout,
    pub pool_blocks: usize,
    /// The model's record without window pages.
    pub bare_bytes: u64,
    /// The draft head's record.
    pub head_bytes: u64,
}

impl TierConfig {
    /// How every node uses storage, in a process or simulated. The caller adds the tiers and the sizes of records.
    #[must_use]
    pub fn of_node(sizes: &NodeSizes, windows: Option<&Windows>) -> Self {
        let mut config = Self {
            forwards: true,
            hit_window_blocks: windows.map_or(0, Windows::hit_blocks),
            has_states: windows.is_some_and(Windows::are_states),
            // A drive cannot place smaller pages, and the records of such a model are small enough to read whole.
            reads_into_slots: sizes.layout.cell_bytes() >= record::ALIGN,
            slice_bytes_min: SLICE_BYTES_MIN,
            ..Self::default()
        };
        config.use_runs(sizes.bare_bytes + sizes.head_bytes, (sizes.pool_blocks * sizes.layout.block_bytes()) as u64);
        config.use_shared_runs(sizes.bare_bytes);
        config.plain_blocks = config.plain_blocks.min(sizes.layout.blocks(PLAIN_WINDOWED_TOKENS_MAX) + 1);
        config
    }

    /// Sets the length of a disk's runs and the defaults, for records of `record_bytes` and a pool of `pool_bytes`.
    pub fn use_runs(&mut self, record_bytes: u64, pool_bytes: u64) {
        self.run_blocks = run_blocks(record_bytes);
        self.write_delay_us = if pool_bytes < DELAYING_POOL_BYTES { 0 } else { WRITE_DELAY_US };
        self.index_share = Some(millrace_types::limits::INDEX_SHARE);
    }

    /// The same for shared storage. All its nodes must state the same size: that of the model's record without window pages.
    pub fn use_shared_runs(&mut self, record_bytes: u64) {
        self.shared_run_blocks = run_blocks(record_bytes);
        // Without windows, a plain record gives no hit that a single record of a group does not.
        self.plain_blocks = if self.hit_window_blocks > 0 { self.shared_run_blocks } else { 0 };
    }
}

fn run_blocks(record_bytes: u64) -> usize {
    (RUN_BYTES / record_bytes.max(1)).clamp(1, run::BLOCKS_MAX as u64) as usize
}

/// Identifies a record, and places it in its chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    /// The block's hash.
    pub name: BlockHash,
    /// The hash of the block before it.
    pub parent: Option<BlockHash>,
    /// Its tenant.
    pub owner: Owner,
}

impl Key {
    /// A block of a tenant, after `parent`.
    #[must_use]
    pub const fn new(owner: Owner, parent: Option<BlockHash>, name: BlockHash) -> Self {
        Self { name, parent, owner }
    }

    /// Block `at` of a chain.
    pub(crate) fn of(owner: Owner, chain: &[BlockHash], at: usize) -> Self {
        Self::new(owner, at.checked_sub(1).map(|before| chain[before]), chain[at])
    }
}

/// A record that a listing found.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    /// Which.
    pub key: Key,
    /// Its size.
    pub bytes: u64,
    /// Its time stamp, from now. Negative: when it was last used. Positive: until when it is retained.
    pub stamp_us: i64,
}

/// What opening a tier found.
#[derive(Clone, Debug, Default)]
pub struct Opened {
    /// Tells this storage from others.
    pub id: u64,
    /// Of the last [`Job::Mark`]; 0 for none.
    pub mark: u64,
    /// The drives that could not be opened, and the files that were cut or unreadable.
    pub faults: Vec<StorageFault>,
    /// A disk's records.
    listed: Option<Box<Listed>>,
}

impl Opened {
    /// Builds the index of a disk's runs and window records. O(blocks): do not call this on the node's event loop.
    pub fn index_runs(&mut self, runs: Vec<FoundRun>, windows: Vec<Key>, window_record_bytes: u64) {
        self.listed = Some(Box::new(Listed::new(runs, windows, window_record_bytes)));
    }

    /// The size of all that was found.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.listed.as_ref().map_or(0, |listed| listed.index.bytes())
    }
}

/// The search for the end of the blocks of a chain that shared storage has.
#[derive(Clone, Debug)]
pub struct Probe {
    /// The load that waits for the result.
    pub load: AttemptId,
    /// The chain.
    pub keys: Vec<Key>,
    /// The leading blocks that the node has already. The probe does not wait for the writes that begin among them.
    pub known_blocks: usize,
    /// Whether only a [prefix with the windows before its end](Windows::longest_hit) counts.
    pub needs_windows: bool,
}

impl Probe {
    /// The search on storage whose full groups have `run_blocks`, for a model with these windows.
    #[must_use]
    pub fn search<'a>(&'a self, run_blocks: usize, windows: Option<&'a Windows>) -> shared::Search<'a> {
        let windows = windows.filter(|_| self.needs_windows);
        shared::Search { keys: &self.keys, known_blocks: self.known_blocks, run_blocks, windows }
    }
}

/// A block that the driver copies before the node's next output, and stores on shared storage as a file of its own.
#[derive(Clone, Copy, Debug)]
pub struct PlainWrite {
    /// The block.
    pub key: Key,
    /// Where the pool has it.
    pub slot: Slot,
    /// Its stamp, from now.
    pub keep_us: u64,
    /// Whether the block's window pages are left out. A whole record replaces a bare one, and a bare one replaces nothing.
    pub is_bare: bool,
}

/// Work for the driver of a tier. Each job gets exactly one [`Done`]. All but [reads](Self::is_read) take effect in order.
#[derive(Clone, Debug)]
pub enum Job {
    /// Check that the storage can be written, and list a disk's records: [`Done::Opened`].
    Open,
    /// Find out whether the storage is still the one that was opened: [`Done::Touched`].
    Check,
    /// Store the log index up to which all evictions have been carried out: [`Done::Touched`].
    Mark(u64),
    /// Verify records and copy them through a gate: [`Done::ReadBatch`].
    ReadBatch(Arc<BatchRead>),
    /// Close the files that were read for a gate, which gets no further read: [`Done::FilesClosed`].
    CloseFiles(AttemptId),
    /// Delete the window records of these blocks: [`Done::Removed`].
    RemoveWindows(Vec<Key>),

    // Only a disk gets these jobs.
    /// Store the leading blocks that can be copied: [`Done::WrittenRun`] or [`Done::Full`].
    WriteRun(Arc<RunWrite>),
    /// Move a run's stamp forward to this long from now, if it exists: [`Done::Touched`].
    Touch(Key, u64),
    /// Delete the runs that begin with these records: [`Done::Removed`].
    Remove(Vec<Key>),
    /// Delete this record, and those after it in its run: [`Done::Removed`].
    Truncate(Key, Location),
    /// Find out whether a lost drive works again: [`Done::DrivesChecked`]. The driver uses it only from the next [`Job::Open`] on.
    /// A driver that has reported no lost drive does not get this job.
    CheckDrives,

    // Only shared storage gets these jobs.
    /// Find out how much of a chain is stored: [`Done::Probed`].
    Probe(Probe),
    /// Store what is lacking of the first blocks of a group, or a window: [`Done::WrittenShared`] or [`Done::Full`].
    WriteShared(Arc<RunWrite>),
    /// Store a plain record: [`Done::Written`], [`Done::Extended`] or [`Done::Full`].
    WritePlain(PlainWrite),
    /// As [`Job::Touch`], for the record at this position of a group, and for the windows of these blocks.
    TouchShared(shared::Group, usize, Vec<Key>, u64),
    /// Run a [`Sweep`] for this size, these quotas and these evictions: [`Done::Swept`].
    Sweep(u64, Quotas, Vec<Evict>),
}

impl Job {
    /// Whether it may run beside the jobs that take effect in order.
    #[must_use]
    pub const fn is_read(&self) -> bool {
        matches!(self, Self::ReadBatch(_) | Self::Probe(_) | Self::Check | Self::CloseFiles(_))
    }
}

/// The result of a [`Job`]. An error is the system's message.
#[derive(Clone, Debug)]
pub enum Done {
    /// Of an opening.
    Opened(Result<Opened, String>),
    /// Of [`Job::WritePlain`]: whether the record is new.
    Written(Key, Result<bool, String>),
    /// Of a touch or a mark.
    Touched(Result<(), String>),
    /// The records that were to be deleted.
    Removed(Vec<Key>, Result<(), String>),
    /// Leading blocks found.
    Probed(AttemptId, u32),
    /// What is left.
    Swept(Result<Usage, String>),
    /// A write failed because the file system, or the quota of this user, is full.
    Full(Key, String),
    /// A write has replaced a bare record.
    Extended(Key),
    /// How many leading blocks of the oldest [`Job::WriteRun`] are stored.
    WrittenRun(Result<usize, String>),
    /// Of the oldest [`Job::WriteShared`].
    WrittenShared(Result<shared::Added, String>),
    /// Of [`Job::CheckDrives`]: whether a lost drive works again.
    DrivesChecked(bool),
    /// Not the result of a job: a write that is still in flight has finished a write call.
    Progress,
    /// Not the result of a job: one drive has failed, and the driver goes on with the others. Its files read as [`Read::Missing`].
    DriveLost(StorageFault),
    /// Not the result of a job: the storage that was opened has been unmounted, deleted or replaced.
    Gone(String),
    /// Of [`Job::CloseFiles`].
    FilesClosed,
    /// Of [`Job::ReadBatch`], with the result for each of its blocks.
    ReadBatch(Arc<BatchRead>, Vec<Read>),
}

/// How a read ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Read {
    /// The record was intact.
    Hit,
    /// There is no such record.
    Missing,
    /// The storage failed.
    Failed(String),
    /// The record was intact, and had no window pages.
    Bare,
    /// The same, and the block's window record is missing or damaged.
    WindowLost,
    /// The pages of this slice were intact. The others were not read.
    Part(run::Slice),
    /// The record is corrupt, or its file is cut, missing or unreadable, on a drive that works.
    Lost(Box<StorageFault>),
}

impl Read {
    /// Whether the record's pages were copied.
    #[must_use]
    pub const fn is_intact(&self) -> bool {
        matches!(self, Self::Hit | Self::Bare | Self::WindowLost | Self::Part(_))
    }
}

/// What shared storage holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Records.
    pub blocks: u64,
    /// Their size.
    pub bytes: u64,
    /// Nodes that have written there lately.
    pub writers: u32,
    /// What the sweep deleted.
    pub deleted: Deleted,
}
