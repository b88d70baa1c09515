//! An all-reduce through shared memory, for the CPU ranks of one host.
//!
//! In each round a rank copies a chunk to one of its two buffers and publishes the round's number. Then it adds the chunks of all ranks
//! in rank order, so all get the same bits. It reuses a buffer two rounds later. By then the others have published the round between,
//! which they do only after reading that buffer.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::thread::futex::{self, Flags, Timespec};

use crate::shared_file;
use millrace_simd::piece::Piece;
use millrace_simd::{elementwise, team};

/// Values of one round. A chunk stays in the L2 cache between its copy and its sum.
const CHUNK: usize = 32 << 10;
/// A rank's memory begins with its round number, on cache lines of its own. Its two buffers follow.
const HEADER_BYTES: usize = 128;
const RANK_BYTES: usize = HEADER_BYTES + 2 * CHUNK * size_of::<f32>();
/// How long a rank spins and yields before it sleeps. Ranks rarely differ by more, and Linux may wake one on the other's processor.
const SPIN: Duration = Duration::from_millis(20);
/// How often a rank that sleeps checks whether its group has ended.
const POLL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// One rank's side. All ranks must make the same calls in the same order, with the same lengths.
pub struct SharedAllReduce {
    file: File,
    memory: Arc<Piece>,
    rank: usize,
    size: usize,
    /// The last round that this rank has published. It wraps.
    round: u32,
}

impl SharedAllReduce {
    /// Rank 0 of `size`. It creates the memory.
    ///
    /// # Errors
    /// The system does not provide the memory.
    pub fn new(size: usize) -> io::Result<Self> {
        Self::over(shared_file::create("millrace-all-reduce", size * RANK_BYTES)?, 0, size)
    }

    /// Another rank, given rank 0's [`Self::path`]. Each rank must be opened once.
    ///
    /// # Errors
    /// The path is not the memory of a group of this size.
    ///
    /// # Panics
    /// When `rank` is 0, or not below `size`.
    pub fn open(path: &Path, rank: usize, size: usize) -> io::Result<Self> {
        assert!((1..size).contains(&rank), "rank {rank} of {size}");
        Self::over(shared_file::open(path)?, rank, size)
    }

    /// Where processes of the same user can open the memory while this value lives.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        shared_file::path(&self.file)
    }

    /// Replaces `values` with their sum over all ranks. A rank that dies never arrives, so a long wait asks `has_ended`.
    ///
    /// # Errors
    /// `has_ended` returned true. The group cannot be used again.
    pub fn sum(&mut self, values: &mut [f32], has_ended: &dyn Fn() -> bool) -> io::Result<()> {
        for chunk in values.chunks_mut(CHUNK) {
            self.publish(chunk);
            (0..self.size).try_for_each(|rank| self.wait_for(rank, has_ended))?;
            if self.rank > 0 {
                chunk.copy_from_slice(self.published(0, chunk.len()));
            }
            (1..self.size).for_each(|rank| elementwise::add(chunk, self.published(rank, chunk.len())));
        }
        Ok(())
    }

    fn over(file: File, rank: usize, size: usize) -> io::Result<Self> {
        let (memory, _) = Piece::map(RANK_BYTES, RANK_BYTES, size, Some(&file))?;
        Ok(Self { file, memory, rank, size, round: 0 })
    }

    fn publish(&mut self, chunk: &[f32]) {
        self.round = self.round.wrapping_add(1);
        // SAFETY: the buffer holds a chunk, only this rank writes it, and nobody reads it now: see the module's comment.
        unsafe { self.buffer(self.rank).copy_from_nonoverlapping(chunk.as_ptr(), chunk.len()) };
        self.round_of(self.rank).store(self.round, Ordering::Release);
        // If this fails, the others see the round at their next poll.
        let _ = futex::wake(self.round_of(self.rank), Flags::empty(), i32::MAX as u32);
    }

    fn wait_for(&self, rank: usize, has_ended: &dyn Fn() -> bool) -> io::Result<()> {
        // The other rank is one round behind, level, or one round ahead.
        let (round, behind) = (self.round_of(rank), self.round.wrapping_sub(1));
        let has_arrived = || round.load(Ordering::Acquire) != behind;
        if team::spin(SPIN, has_arrived) {
            return Ok(());
        }
        while !has_arrived() {
            if has_ended() {
                return Err(io::Error::other(format!("rank {rank} of the group did not reach an all-reduce")));
            }
            // A timeout, a signal and a changed value all lead to the next check.
            let _ = futex::wait(round, Flags::empty(), behind, Some(&POLL));
        }
        Ok(())
    }

    /// The chunk of a rank that has published this round.
    fn published(&self, rank: usize, len: usize) -> &[f32] {
        // SAFETY: `len` is at most a chunk. That rank writes this buffer again only after our next `publish`, which ends the borrow.
        unsafe { std::slice::from_raw_parts(self.buffer(rank), len) }
    }

    fn round_of(&self, rank: usize) -> &AtomicU32 {
        // SAFETY: the word is aligned, is mapped while `self` lives, and all ranks access it atomically.
        unsafe { AtomicU32::from_ptr(self.start_of(rank).cast()) }
    }

    /// A rank's buffer for this round.
    fn buffer(&self, rank: usize) -> *mut f32 {
        self.start_of(rank).wrapping_add(HEADER_BYTES).cast::<f32>().wrapping_add(self.round as usize % 2 * CHUNK)
    }

    fn start_of(&self, rank: usize) -> *mut u8 {
        assert!(rank < self.size);
        self.memory.start().as_ptr().wrapping_add(rank * RANK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(size: usize) -> Vec<SharedAllReduce> {
        let first = SharedAllReduce::new(size).unwrap();
        let path = first.path();
        [first].into_iter().chain((1..size).map(|rank| SharedAllReduce::open(&path, rank, size).unwrap())).collect()
    }

    #[test]
    fn all_ranks_get_the_sum_in_rank_order_while_the_round_number_wraps() {
        let value = |rank: usize, index: usize| ((index * 31 + rank * 17) % 101) as f32 * 7.3f32.powi(((index + rank) % 9) as i32);
        for size in [2, 3, 5] {
            let mut ranks = group(size);
            for rank in &mut ranks {
                rank.round = u32::MAX - 20;
                rank.round_of(rank.rank).store(rank.round, Ordering::Relaxed);
            }
            let run = |mut own: SharedAllReduce| {
                let lengths = [0, 1, 17, CHUNK, CHUNK + 1, 3 * CHUNK + 5].into_iter().chain(100..400);
                // Counted to the end, because a panic would leave the other ranks waiting.
                let wrong = lengths.filter(|&len| {
                    let mut values: Vec<f32> = (len..2 * len).map(|index| value(own.rank, index)).collect();
                    own.sum(&mut values, &|| false).unwrap();
                    !values.into_iter().eq((len..2 * len).map(|index| (0..size).map(|rank| value(rank, index)).sum::<f32>()))
                });
                assert_eq!(wrong.collect::<Vec<_>>(), [0; 0], "{size} ranks");
            };
            std::thread::scope(|scope| ranks.into_iter().for_each(|own| drop(scope.spawn(move || run(own)))));
        }
    }

    #[test]
    fn a_wait_for_a_lost_rank_ends_with_the_group() {
        let (mut ranks, polls) = (group(2), AtomicU32::new(0));
        let error = ranks[0].sum(&mut [1.0], &|| polls.fetch_add(1, Ordering::Relaxed) == 2).unwrap_err();
        assert_eq!(error.to_string(), "rank 1 of the group did not reach an all-reduce");
    }

    #[test]
    fn the_memory_of_another_size_of_group_is_refused() {
        assert!(SharedAllReduce::open(&group(2)[0].path(), 1, 3).is_err());
    }
}
