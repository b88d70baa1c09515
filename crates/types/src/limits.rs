//! Limits that both the rules and the transport apply.

/// Bytes of a name or an address; a longer one is refused.
pub const NAME_BYTES_MAX: usize = 256;
/// Bytes that a receiver lets a sender have on the way before it has placed any.
pub const CREDIT_MAX: u64 = 64 << 20;

/// Cuts a predicted time to 200 days: sums of such terms, and a term times a layer count, stay in 64 bits.
#[doc(hidden)]
#[must_use]
pub fn term(value_us: u64) -> u64 {
    value_us.min(1 << 44)
}
