//! Fetches and encodes the images that running prompts will reach next, outside the step, and keeps their embeddings.
//!
//! Only an image whose KV has to be computed here is fetched: not one inside a prefix hit, and none on a node that received the
//! prompt's KV. A prompt computes up to its first image that is not encoded, and then sits out steps.

use alloc::collections::BTreeMap;
use alloc::sync::Arc;
use alloc::vec::Vec;

use millrace_types::engine::{ImageEmbeddings, ImageJob, RowImages, StepRow};
use millrace_types::identity::Owner;
use millrace_types::ids::AttemptId;
use millrace_types::message::{FailKind, ImagePositions, ImageRequest, PromptImage, PromptImages};

use super::background::has_spare_compute;
use super::priority::sort_by_priority;
use super::sequence::{Phase, Sequence};
use super::{Failure, Outputs, SchedulerOutput, Sequences};

/// Jobs that are out at a time, each of another tenant.
pub const IMAGE_JOBS_MAX: usize = 4;
/// Embeddings that are kept for later prompts. No job starts while those that prompts are computing take more.
const IMAGE_CACHE_BYTES_MAX: usize = 512 << 20;
/// They also take at most one part in so many of the memory that is free without them.
const CACHE_PARTS: usize = 4;
/// What each cached image counts for beside its embeddings, which bounds their number.
const ENTRY_BYTES: usize = 256 << 10;
/// Images of one prompt that are prepared ahead.
const AHEAD: usize = 2;
/// Files that are arriving or wait for their job: of one tenant, and of all.
const TENANT_FILES_MAX: usize = 4;
const FILES_MAX: usize = 32;
/// No further file is fetched while those have so many bytes. One tenant's stay below the limit of all.
const TENANT_FILE_BYTES_MAX: usize = 16 << 20;
const FILE_BYTES_MAX: usize = 64 << 20;

/// An image's digest covers only its tenant's name, which a later tenant may have again.
type Key = (Owner, [u8; 32]);

/// The images of running prompts: first their files, then their jobs, then their embeddings.
#[derive(Debug, Default)]
pub(super) struct Images {
    is_enabled: bool,
    files: BTreeMap<Key, File>,
    /// What keeps each job that is out wanted.
    jobs: BTreeMap<Key, Option<Arc<()>>>,
    /// With the value of `clock` when each was last needed.
    encoded: BTreeMap<Key, (Arc<ImageEmbeddings>, u64)>,
    clock: u64,
    /// The cache's share of the memory, as of the last job.
    share_bytes: Option<usize>,
}

#[derive(Debug)]
struct File {
    /// The piece that is asked for, unless the file is whole.
    asked: ImageRequest,
    bytes: Vec<u8>,
    total_bytes: usize,
}

/// An image that a running prompt will reach.
struct Need<'a> {
    sequence: &'a Sequence,
    image: &'a PromptImage,
    is_next: bool,
}

impl Need<'_> {
    const fn key(&self) -> Key {
        self.sequence.image_key(self.image)
    }
}

/// How many tokens of a prompt its images allow in one step.
pub(super) enum Chunk {
    /// No more than were planned.
    Within(usize),
    /// Exactly so many, because the planned end lay inside a span whose tokens attend to later ones.
    Exactly(usize),
}

impl Images {
    /// For an engine with an image encoder. With the default, a prompt with an image fails.
    pub fn enabled() -> Self {
        Self { is_enabled: true, ..Self::default() }
    }

    /// Brings files, jobs and embeddings in line with what running prompts need. Returns the prompts that cannot have their images.
    /// O(sequences) without images.
    pub fn prepare(&mut self, sequences: &Sequences, outputs: &mut Outputs) -> Vec<Failure> {
        let is_idle = self.files.is_empty() && self.jobs.is_empty();
        if is_idle && sequences.values().all(|sequence| sequence.images().is_none()) {
            return Vec::new();
        }
        if !self.is_enabled {
            return fail_needing(sequences, |_| true, FailKind::BadTicket, "this node's engine takes no images");
        }

        // An image may be what killed a suspect's node, and a background prompt must not slow the others.
        let may_prepare = |s: &Sequence| !s.awaits_trial() && (!s.is_background || has_spare_compute(sequences));
        let running = sequences.iter().filter(|(_, s)| s.phase == Phase::Running);
        let running = sort_by_priority(running.map(|(rank, s)| (*rank, s)).collect());
        let needs: Vec<Need> = running.iter().filter(|(_, s)| may_prepare(s)).flat_map(|(_, sequence)| sequence.needs()).collect();
        outputs.extend(self.serve(&needs));
        Vec::new()
    }

    /// Takes a piece of a file, and asks for the next. An empty piece says that the gateway has the file no more, which fails its prompt.
    pub fn add_piece(
        &mut self,
        asked: ImageRequest,
        piece: &[u8],
        sequences: &Sequences,
        outputs: &mut Outputs,
    ) -> Option<Failure> {
        let file = self.files.values_mut().find(|file| file.asked == asked && file.bytes.len() < file.total_bytes)?;

        if piece.is_empty() || file.bytes.len() + piece.len() > file.total_bytes {
            let sequence = sequences.values().find(|s| s.attempt == asked.attempt && s.phase == Phase::Running)?;
            return Some(Failure {
                attempt: sequence.attempt,
                kind: FailKind::PeerLost,
                detail: "the gateway lacks an image".into(),
            });
        }

        file.bytes.extend_from_slice(piece);
        file.asked.offset = file.bytes.len() as u32;
        if file.bytes.len() < file.total_bytes {
            outputs.push_back(SchedulerOutput::FetchImage(file.asked));
        }
        None
    }

    /// Takes the result of a job. Returns the prompts that fail with it.
    pub fn end_job(&mut self, job: ImageJob, sequences: &Sequences) -> Vec<Failure> {
        let ImageJob { image, result, free_bytes, owner, .. } = job;
        let key = (owner, image.digest);
        self.jobs.remove(&key);
        self.share_bytes = Some((free_bytes as usize).saturating_add(self.cached_bytes()) / CACHE_PARTS);

        let tokens = image.spans.len() * image.geometry.tile_tokens() as usize;
        let (kind, detail) = match result {
            // The job was dropped, because nobody wanted it any more.
            None => return Vec::new(),
            Some(Ok(embeddings)) if embeddings.bytes.len() == tokens * embeddings.token_bytes() => {
                self.encoded.insert(key, (Arc::new(embeddings), self.clock));
                self.evict();
                return Vec::new();
            }
            Some(Ok(_)) => {
                (FailKind::Engine, "the gateway and this node disagree on an image's tokens; their model files differ".into())
            }
            Some(Err(failure)) => failure,
        };
        fail_needing(sequences, |needed| needed == key, kind, &detail)
    }

    /// Tokens that a sequence can compute before it reaches the block of an image that is not encoded.
    pub fn tokens_ready(&self, sequence: &Sequence) -> usize {
        let missing = sequence.pending_images().find(|image| !self.encoded.contains_key(&sequence.image_key(image)));
        let Some(start) = missing.map(|image| image.extent().start as usize) else { return usize::MAX };
        let block_start = start / sequence.block_tokens * sequence.block_tokens;
        // An encoded image that ends in the same block is computed to its end, so that it makes room for the next.
        let before = sequence.pending_images().map(|image| image.extent().end as usize).take_while(|end| *end <= start).last();
        block_start.max(before.unwrap_or(0)).saturating_sub(sequence.computed)
    }

    /// Ends a chunk of `tokens` before an image that is not encoded, and outside the spans whose tokens attend to later ones.
    pub fn fit(&self, sequence: &Sequence, tokens: usize) -> Chunk {
        let Some(images) = sequence.images() else { return Chunk::Within(tokens) };
        let tokens = self.tokens_ready(sequence).min(tokens);
        if images.positions != ImagePositions::Bidirectional {
            return Chunk::Within(tokens);
        }

        let start = sequence.computed as u32;
        let end = start + tokens as u32;
        match images.spans().map(|(span, _)| span).find(|span| span.start < end && end < span.end) {
            None => Chunk::Within(tokens),
            Some(span) if span.start > start => Chunk::Exactly((span.start - start) as usize),
            // The chunk begins with the span, so it can only grow.
            Some(span) => Chunk::Exactly((span.end - start) as usize),
        }
    }

    /// What the engine has to know of the images in a sequence's row and before it.
    pub fn of_row(&self, sequence: &Sequence, row: &StepRow) -> Option<RowImages> {
        let images = sequence.images()?;
        let embeddings = |image: &PromptImage| self.encoded[&sequence.image_key(image)].0.clone();
        let own = RowImages::new(images.positions, images.spans(), row.start..row.end(), embeddings);
        (own.rope_shift > 0 || !own.spans.is_empty()).then_some(own)
    }

    /// Asserts the bounds on files and jobs, and that no image is fetched or encoded twice at a time.
    pub fn check(&self) {
        assert!(self.files.len() <= FILES_MAX, "too many image files");
        assert!(self.jobs.len() <= IMAGE_JOBS_MAX, "too many image jobs");
        for (key, file) in &self.files {
            assert!(file.bytes.len() <= file.total_bytes, "an image file is longer than its prompt says");
            assert!(!self.jobs.contains_key(key), "an image is fetched while it is encoded");
        }
    }

    /// Drops what nobody needs, and starts the fetches and jobs that are due. `needs` are in the order of their urgency.
    fn serve(&mut self, needs: &[Need<'_>]) -> Vec<SchedulerOutput> {
        let is_needed = |key: &Key, by: Option<AttemptId>| {
            needs.iter().any(|need| need.key() == *key && by.is_none_or(|by| by == need.sequence.attempt))
        };
        // Pieces come through the gateway of one attempt.
        self.files.retain(|key, file| is_needed(key, (file.bytes.len() < file.total_bytes).then_some(file.asked.attempt)));
        self.jobs.iter_mut().filter(|(key, _)| !is_needed(key, None)).for_each(|(_, wanted)| *wanted = None);
        self.clock += 1;
        let mut computing = BTreeMap::new();
        for need in needs {
            if let Some((embeddings, used)) = self.encoded.get_mut(&need.key()) {
                *used = self.clock;
                computing.extend(need.is_next.then_some((need.key(), embeddings.bytes.len())));
            }
        }
        self.evict();
        let may_encode = computing.values().sum::<usize>() <= self.cached_bytes_max();
        // Every prompt's next image goes before any that is prepared ahead.
        let (next, ahead) = (needs.iter().filter(|need| need.is_next), needs.iter().filter(|need| !need.is_next));
        next.chain(ahead).filter_map(|need| self.advance(need, may_encode)).collect()
    }

    /// Starts the fetch or the job of an image, if it is its turn.
    fn advance(&mut self, Need { sequence, image, is_next }: &Need<'_>, may_encode: bool) -> Option<SchedulerOutput> {
        let key @ (owner, _) = sequence.image_key(image);
        if self.encoded.contains_key(&key) || self.jobs.contains_key(&key) {
            return None;
        }
        let Some(file) = self.files.get(&key) else {
            let (asked, total_bytes) = (ImageRequest::new(sequence.attempt, image.file), image.file_bytes as usize);
            if !self.may_fetch(owner, total_bytes, *is_next) {
                return None;
            }
            self.files.insert(key, File { asked, bytes: Vec::with_capacity(total_bytes), total_bytes });
            return Some(SchedulerOutput::FetchImage(asked));
        };
        let is_busy = self.jobs.len() >= IMAGE_JOBS_MAX || self.jobs.keys().any(|(tenant, _)| *tenant == owner);
        // A later image's file may arrive first.
        let first_missing =
            sequence.pending_images().map(|image| sequence.image_key(image)).find(|key| !self.encoded.contains_key(key));
        if file.bytes.len() < file.total_bytes || is_busy || !may_encode || first_missing.is_some_and(|first| first != key) {
            return None;
        }
        let wanted = Arc::new(());
        let mut job = ImageJob::new((*image).clone(), self.files.remove(&key)?.bytes, &wanted);
        job.owner = owner;
        self.jobs.insert(key, Some(wanted));
        Some(SchedulerOutput::Encode(job))
    }

    /// Files that are fetched ahead wait for earlier ones, so they must leave room for those.
    fn may_fetch(&self, owner: Owner, bytes: usize, is_next: bool) -> bool {
        let (share, ahead_bytes) = if is_next { (1, 0) } else { (2, bytes) };
        let fits = |of: Option<Owner>, count_max: usize, bytes_max: usize| {
            let files = self.files.iter().filter(|((tenant, _), _)| of.is_none_or(|of| of == *tenant));
            let (count, held) = files.fold((0, 0), |(count, held), (_, file)| (count + 1, held + file.total_bytes));
            count < count_max / share && held + ahead_bytes < bytes_max / share
        };
        fits(None, FILES_MAX, FILE_BYTES_MAX) && fits(Some(owner), TENANT_FILES_MAX, TENANT_FILE_BYTES_MAX)
    }

    fn cached_bytes(&self) -> usize {
        self.encoded.values().map(|(embeddings, _)| embeddings.bytes.len()).sum()
    }

    fn cached_bytes_max(&self) -> usize {
        self.share_bytes.unwrap_or(usize::MAX).min(IMAGE_CACHE_BYTES_MAX)
    }

    /// Drops the least recently needed embeddings above the limit, but none that is needed now.
    fn evict(&mut self) {
        let mut bytes = self.cached_bytes() + self.encoded.len() * ENTRY_BYTES;
        while bytes > self.cached_bytes_max() {
            let idle = self.encoded.iter().filter(|(_, (_, used))| *used < self.clock);
            let Some(oldest) = idle.min_by_key(|(_, (_, used))| *used).map(|(key, _)| *key) else { return };
            bytes -= self.encoded.remove(&oldest).map_or(0, |(embeddings, _)| embeddings.bytes.len() + ENTRY_BYTES);
        }
    }
}

/// Fails the running prompts that are about to reach an image that `is_lost`.
fn fail_needing(sequences: &Sequences, is_lost: impl Fn(Key) -> bool, kind: FailKind, detail: &str) -> Vec<Failure> {
    let running = sequences.values().filter(|sequence| sequence.phase == Phase::Running);
    let needing = running.filter(|sequence| sequence.needs().any(|need| is_lost(need.key())));
    needing.map(|sequence| Failure { attempt: sequence.attempt, kind, detail: detail.into() }).collect()
}

impl Sequence {
    pub(super) fn images(&self) -> Option<&PromptImages> {
        self.extras.as_ref().map(|extras| &extras.options.images).filter(|images| !images.is_empty())
    }

    const fn image_key(&self, image: &PromptImage) -> Key {
        (self.owner, image.digest)
    }

    /// The images that have tokens without KV.
    fn pending_images(&self) -> impl Iterator<Item = &PromptImage> {
        let images = self.images().map_or(&[][..], |images| &images.images);
        images[images.partition_point(|image| image.extent().end as usize <= self.computed)..].iter()
    }

    fn needs(&self) -> impl Iterator<Item = Need<'_>> {
        self.pending_images().take(AHEAD).enumerate().map(|(index, image)| Need { sequence: self, image, is_next: index == 0 })
    }
}
