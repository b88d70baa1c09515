//! Limits that more than one of the scheduler, the gateway, the replicated state and the transport apply.

/// Bytes of a name or an address; a longer one is refused.
pub const NAME_BYTES_MAX: usize = 256;
/// Bytes that a receiver lets a sender have on the way before it has placed any.
pub const CREDIT_MAX: u64 = 64 << 20;
/// Data connections to one peer; a further one is refused.
pub const LANES_MAX: usize = 32;
/// Nodes that are remembered, those that are gone included. Past it a new name takes the place of the one that has been gone for longest.
pub const NODES_MAX: usize = 2048;
/// Entries of the KV index, each a block and a node that holds it: 29 to 57 bytes each when each block has one holder.
/// A full index refuses and counts further blocks, until evictions or the end of a node free entries.
pub const INDEX_BLOCKS_MAX: usize = 1 << 25;
/// The default number of disk blocks that a node lists in the KV index, which has capacity for 128 such shares.
pub const INDEX_SHARE: u32 = 1 << 18;
/// Who is to be received and found no room for so long is refused: there may be some elsewhere by now.
pub const ROOM_WAIT_MAX_US: u64 = 1_000_000;
/// How long a sequence waits before it is overdue.
pub const OVERDUE_US: u64 = 30_000_000;
/// Tokens that an attempt on trial must sample to pass.
pub const TRIAL_TOKENS: u32 = 2;
/// A stopping node hands over or finishes what it has for at most this long, by default.
pub const DRAIN_MAX_US: u64 = 20_000_000;
/// Share of a pool that pins may keep, percent; blocks beyond it are not pinned and counted in [`crate::message::PinCount::over`].
pub const PIN_PERCENT_MAX: u32 = 50;

/// Slots of a pool that pins may keep.
#[must_use]
pub const fn pins_max(slots: u32) -> u32 {
    (slots as u64 * PIN_PERCENT_MAX as u64 / 100) as u32
}

/// Cuts a predicted time to 200 days: sums of such terms, and a term times a layer count, stay in 64 bits.
#[must_use]
pub fn term(value_us: u64) -> u64 {
    value_us.min(1 << 44)
}
