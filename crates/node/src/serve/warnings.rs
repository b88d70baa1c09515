//! What the node itself finds slow, for `millctl doctor`: a shared pool without huge pages, streamed KV that delays other sequences,
//! and KV that takes QUIC within one host.

use bytesize::ByteSize;
use millrace_kernels::slab::KvSlab;
use millrace_types::device::KvOffload;
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::Time;

const SHMEM_SETTING: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
/// Freeing small pages of shared memory takes about 0.3 s a GiB, so a pool of this size delays an exit by 20 s.
const LARGE_POOL_BYTES: usize = 64 << 30;
/// Shorter uploads are within the time of an ordinary step, behind whose compute they run.
const SLOW_UPLOAD_US: u64 = 20_000;
/// The warning about streaming lasts this long after the last slow step.
const STREAMING_WARNING_US: u64 = 300_000_000;

/// What is slow, and its cure.
type Warning = (String, String);

pub(super) struct Warnings {
    /// Those that hold for the life of the node.
    lasting: Vec<Warning>,
    block_tokens: usize,
    slowed_tokens: u64,
    /// When streaming last slowed a token, and the longest upload since the warning began.
    slowed: Option<(Time, u64)>,
    /// The last node of this host with which it failed to share memory, and why.
    unshared: Option<(String, String)>,
}

impl Warnings {
    /// `lasting` are the engine's own.
    pub(super) fn new(mut lasting: Vec<Warning>, slab: &KvSlab, block_tokens: u16) -> Self {
        let setting = std::fs::read_to_string(SHMEM_SETTING).unwrap_or_default();
        if let Some((what, cure)) = small_pages(slab, &setting) {
            tracing::warn!("{what}; {cure}");
            lasting.push((what, cure));
        }
        Self { lasting, block_tokens: block_tokens.into(), slowed_tokens: 0, slowed: None, unshared: None }
    }

    /// Counts the decoding sequences that wait in this step for the uploads of a sequence that is larger than the device.
    pub(super) fn step_begun(&mut self, now: Time, step: &StepInput, offload: KvOffload) {
        let device_blocks = offload.blocks as usize;
        let blocks = |row: &StepRow| (row.start as usize + row.tokens.len()).div_ceil(self.block_tokens);
        // A sequence's draft rows follow its first.
        let sequences = || step.rows.chunk_by(|row, next| row.attempt == next.attempt).map(|rows| &rows[0]);
        let streamed_blocks: usize = sequences().map(blocks).filter(|blocks| *blocks > device_blocks).sum();
        // This is a lower bound: the other sequences take room on the device too.
        let upload_us = offload.upload_us(streamed_blocks, device_blocks);
        if upload_us < SLOW_UPLOAD_US {
            return;
        }
        let waiting = sequences().filter(|row| row.tokens.len() == 1 && blocks(row) <= device_blocks).count();
        if waiting > 0 {
            self.slowed_tokens += waiting as u64;
            self.slowed = Some((now, upload_us.max(self.longest_upload_us(now).unwrap_or(0))));
        }
    }

    /// The node has a new link to `peer`.
    pub(super) fn dialed(&mut self, peer: &str, shared_memory_failure: Option<&str>) {
        self.unshared.take_if(|(earlier, _)| earlier == peer);
        if let Some(reason) = shared_memory_failure {
            self.unshared = Some((peer.into(), reason.into()));
        }
    }

    /// The tokens that [`Self::step_begun`] has counted.
    pub(super) const fn slowed_tokens(&self) -> u64 {
        self.slowed_tokens
    }

    pub(super) fn current(&self, now: Time) -> Vec<Warning> {
        let streaming = self.longest_upload_us(now).map(|upload_us| {
            let what =
                format!("--kv-offload slows other sequences: their tokens waited up to {} ms for streamed KV", upload_us / 1000);
            let cure = "give the KV pool more GPUs with --tensor-parallel-size, lower --max-model-len, or protect them with \
                        `millctl config set slo.tpot_ms=MS`";
            (what, cure.into())
        });
        let unshared = self.unshared.as_ref().map(|(peer, reason)| {
            let what = format!("it shares no memory with {peer} on the same host, so KV takes QUIC: {reason}");
            (what, "let both nodes' users write to --kv-socket-dir, or accept it with --kv-transport quic".into())
        });
        self.lasting.iter().cloned().chain(streaming).chain(unshared).collect()
    }

    /// `None` unless streaming has slowed a token recently.
    fn longest_upload_us(&self, now: Time) -> Option<u64> {
        let (last, upload_us) = self.slowed?;
        (now.since(last) < STREAMING_WARNING_US).then_some(upload_us)
    }
}

/// Logs and returns a warning if the weights that this process has loaded lie outside its NUMA nodes.
pub(super) fn of_remote_weights(placement: &millrace_options::placement::Report) -> Option<Warning> {
    placement.remote_weights().inspect(|(what, cure)| tracing::warn!("{what}; {cure}"))
}

/// `setting` is the content of [`SHMEM_SETTING`], which has the chosen value in brackets.
fn small_pages(slab: &KvSlab, setting: &str) -> Option<Warning> {
    let is_off = setting.contains("[never]") || setting.contains("[deny]");
    (is_off && slab.is_shared() && slab.bytes() >= LARGE_POOL_BYTES).then(|| {
        let size = ByteSize(slab.bytes() as u64);
        let what = format!("the ranks share a host KV pool of {size} without huge pages, so the node starts and exits slowly");
        (what, format!("run `echo advise > {SHMEM_SETTING}` as root on its machine, and restart the node"))
    })
}

#[cfg(test)]
mod tests {
    use millrace_kernels::slab::{SharedSlab, SlabShape};
    use millrace_types::ids::AttemptId;

    use super::*;

    #[test]
    fn only_a_large_shared_pool_needs_huge_pages_for_shared_memory() {
        let shape = |gib| SlabShape::new(1 << 30, 1, gib);
        let shared = |gib| SharedSlab::new(shape(gib)).unwrap().view().unwrap();
        let off = "always within_size advise [never] deny force";
        let (what, cure) = small_pages(&shared(64), off).unwrap();
        assert!(what.contains("64.0 GiB without huge pages") && cure.contains("shmem_enabled"), "{what}; {cure}");
        assert_eq!(small_pages(&shared(64), "always within_size [advise] never deny force"), None);
        assert_eq!(small_pages(&shared(63), off), None);
        assert_eq!(small_pages(&KvSlab::of(shape(64)).unwrap(), off), None);
    }

    #[test]
    fn streaming_is_a_warning_while_it_slows_other_sequences() {
        let mut warnings = Warnings::new(Vec::new(), &KvSlab::new(64, 1, 1).unwrap(), 16);
        let mut step = |blocks: &[u32]| {
            let row = |(blocks, attempt): (&u32, u16)| {
                StepRow::new(AttemptId { attempt, ..AttemptId::default() }, vec![1], 16 * blocks - 1, Vec::new())
            };
            let step = StepInput::new(blocks.iter().zip(0..).map(row).collect());
            warnings.step_begun(Time(0), &step, KvOffload::new(100, 34, 1_000_000));
            warnings.slowed_tokens()
        };
        // Alone, with a short upload, and beside sequences that only together exceed the device.
        assert_eq!([step(&[420]), step(&[104, 1]), step(&[90, 90])], [0, 0, 0]);
        assert_eq!([step(&[420, 1, 2]), step(&[200, 1])], [2, 3]);
        let current = warnings.current(Time(STREAMING_WARNING_US - 1));
        assert!(matches!(&current[..], [(what, _)] if what.contains("up to 341 ms")), "{current:?}");
        assert!(warnings.current(Time(STREAMING_WARNING_US)).is_empty());
    }
}
