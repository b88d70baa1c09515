//! Fetches and encodes the images that running prompts will reach next, outside the step, and keeps their embeddings.
//!
//! Only an image whose KV has to be computed here is fetched: not one inside a prefix hit, and none on a node that received the
//! prompt's KV. A prompt computes up to its first image that is not encoded, and then sits out steps.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::sequence::{Phase, Sequence};
use super::{Batch, Rank, SchedulerOutput};
use crate::engine::{ImageEmbeddings, ImageJob, RowImages, StepRow};
use crate::identity::Owner;
use crate::ids::AttemptId;
use crate::message::{FailKind, ImagePositions, ImageRequest, PromptImage, PromptImages};

/// Jobs that are out at a time, each of another tenant.
pub const IMAGE_JOBS_MAX: usize = 4;
/// Embeddings that are kept for later prompts. No job starts while those that prompts are computing take more.
pub const IMAGE_CACHE_BYTES_MAX: usize = 512 << 20;
/// They also take at most one part in so many of the memory that is free without them.
const CACHE_PARTS: usize = 4;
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

/// What a batch keeps for images.
#[derive(Debug, Default)]
pub(super) struct Images {
    enabled: bool,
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

impl Batch {
    /// From now on the driver answers [`SchedulerOutput::Encode`]. Without this a prompt with an image fails.
    pub const fn encode_images(&mut self) {
        self.images.enabled = true;
    }

    /// Brings files, jobs and embeddings in line with what running prompts need. O(sequences) without images.
    pub(super) fn prepare_images(&mut self) {
        let is_idle = self.images.files.is_empty() && self.images.jobs.is_empty();
        if is_idle && self.sequences.values().all(|sequence| sequence.images().is_none()) {
            return;
        }
        if !self.images.enabled {
            return self.fail_needing(|_| true, FailKind::BadTicket, "this node's engine takes no images");
        }
        let mut images = core::mem::take(&mut self.images);
        let running = self.by_priority(Phase::Running);
        let may_prepare = |s: &Sequence| !s.awaits_trial() && (!s.is_background || self.has_spare_compute());
        let needs: Vec<Need> = running.iter().filter(|(_, s)| may_prepare(s)).flat_map(|(_, sequence)| sequence.needs()).collect();
        let outputs = images.prepare(&needs);
        self.images = images;
        self.outputs.extend(outputs);
    }

    /// Takes a piece of a file. An empty one says that the gateway has it no more.
    pub(super) fn image_piece(&mut self, asked: ImageRequest, piece: &[u8]) {
        let awaits = |file: &&mut File| file.asked == asked && file.bytes.len() < file.total_bytes;
        let Some(file) = self.images.files.values_mut().find(awaits) else { return };
        if piece.is_empty() || file.bytes.len() + piece.len() > file.total_bytes {
            let rank = self.ranks.get(&asked.attempt).copied().filter(|rank| self.sequences[rank].phase == Phase::Running);
            return rank.into_iter().for_each(|rank| self.fail(rank, FailKind::PeerLost, "the gateway lacks an image".into()));
        }
        file.bytes.extend_from_slice(piece);
        file.asked.offset = file.bytes.len() as u32;
        self.outputs.extend((file.bytes.len() < file.total_bytes).then_some(SchedulerOutput::FetchImage(file.asked)));
    }

    pub(super) fn image_encoded(&mut self, job: ImageJob) {
        let ImageJob { image, result, free_bytes, owner, .. } = job;
        let key = (owner, image.digest);
        self.images.jobs.remove(&key);
        self.images.share_bytes = Some((free_bytes as usize).saturating_add(self.images.cached_bytes()) / CACHE_PARTS);
        let tokens = image.spans.len() * image.geometry.tile_tokens() as usize;
        let (kind, detail) = match result {
            None => return,
            Some(Ok(embeddings)) if embeddings.bytes.len() == tokens * embeddings.token_bytes() => {
                self.images.encoded.insert(key, (Arc::new(embeddings), self.images.clock));
                return self.images.evict();
            }
            Some(Ok(_)) => {
                (FailKind::Engine, "the gateway and this node disagree on an image's tokens; their model files differ".into())
            }
            Some(Err(failure)) => failure,
        };
        self.fail_needing(|needed| needed == key, kind, &detail);
    }

    fn fail_needing(&mut self, is_lost: impl Fn(Key) -> bool, kind: FailKind, detail: &str) {
        let needing = self.in_phase(Phase::Running).filter(|(_, sequence)| sequence.needs().any(|need| is_lost(need.key())));
        let ranks: Vec<Rank> = needing.map(|(rank, _)| rank).collect();
        ranks.into_iter().for_each(|rank| self.fail(rank, kind, String::from(detail)));
    }

    /// Tokens that a sequence can compute before it reaches the block of an image that is not encoded.
    pub(super) fn tokens_before_image(&self, sequence: &Sequence) -> usize {
        let block_tokens = usize::from(self.config.block_tokens);
        let missing = sequence.pending_images().find(|image| !self.images.encoded.contains_key(&sequence.image_key(image)));
        let Some(start) = missing.map(|image| image.extent().start as usize) else { return usize::MAX };
        // An encoded image that ends in the same block is computed to its end, so that it makes room for the next.
        let before = sequence.pending_images().map(|image| image.extent().end as usize).take_while(|end| *end <= start).last();
        (start / block_tokens * block_tokens).max(before.unwrap_or(0)).saturating_sub(sequence.computed)
    }

    /// Ends each chunk before an image that is not encoded, and outside the spans whose tokens attend to later ones.
    pub(super) fn fit_images(&mut self, plan: &mut Vec<(Rank, usize)>) {
        plan.retain_mut(|(rank, tokens)| {
            let sequence = &self.sequences[&*rank];
            let Some(images) = sequence.images() else { return true };
            *tokens = self.tokens_before_image(sequence).min(*tokens);
            let (start, end) = (sequence.computed as u32, (sequence.computed + *tokens) as u32);
            let cut = images.spans().map(|(span, _)| span).find(|span| span.start < end && end < span.end);
            let Some(span) = cut.filter(|_| images.positions == ImagePositions::Bidirectional) else { return true };
            *tokens = (if span.start > start { span.start } else { span.end } - start) as usize;
            let fits = self.fit_windows(*rank, *tokens) == *tokens;
            if !fits {
                self.fail(*rank, FailKind::NoRoom, "no free blocks for an image's KV in sliding-window layers".into());
            }
            fits
        });
    }

    /// Tells each row about the images in it and before it.
    pub(super) fn add_images(&self, rows: &mut [StepRow]) {
        for row in rows {
            let sequence = &self.sequences[&self.ranks[&row.attempt]];
            let Some(images) = sequence.images() else { continue };
            let embeddings = |image: &PromptImage| self.images.encoded[&sequence.image_key(image)].0.clone();
            let own = RowImages::new(images.positions, images.spans(), row.start..row.end(), embeddings);
            row.images = Some(own).filter(|own| own.rope_shift > 0 || !own.spans.is_empty());
        }
    }
}

impl Images {
    /// `needs` are in the order of their urgency.
    fn prepare(&mut self, needs: &[Need<'_>]) -> Vec<SchedulerOutput> {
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

/// What each cached image counts for beside its embeddings, which bounds their number.
const ENTRY_BYTES: usize = 256 << 10;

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
