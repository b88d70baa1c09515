//! Released functions that know only the commands and the format of cluster version 2.
#![allow(deprecated)]

use alloc::vec::Vec;

use super::{Answer, Cluster, CodecError, Command, codec};

/// The bytes of a command at cluster version 2; see [`Cluster::encode_entry`].
#[must_use]
pub fn encode(command: &Command) -> Vec<u8> {
    codec::untagged(command)
}

/// A command from bytes that anyone may have sent; see [`Entry::decode`](super::Entry::decode).
///
/// # Errors
/// When the bytes are not a command, or it exceeds a bound.
pub fn decode(bytes: &[u8]) -> Result<Command, CodecError> {
    codec::decode_command(bytes)
}

/// The bytes of an answer at cluster version 2; see [`Cluster::encode_answer`].
#[must_use]
pub fn encode_answer(answer: &Answer) -> Vec<u8> {
    codec::untagged(answer)
}

impl Cluster {
    /// [`Self::apply_entry`] for a command.
    pub fn apply(&mut self, index: u64, command: &Command) -> Answer {
        self.apply_once(index, |cluster| cluster.execute(command))
    }
}
