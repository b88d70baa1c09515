//! How far each source has come in each pass under way. A source is a rank of this host or, for rank 0, another host.
//!
//! Ranks write the shared KV memory without its locks. Rank 0's ledger holds the locks for them, and releases a page when every source
//! is past it. That happens on the threads that hear the reports, so a release never waits for the engine's thread.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_kernels::KvSlab;
use millrace_kernels::slab::SeizedCell;
use parking_lot::{Condvar, Mutex};

use super::fate::Fate;
use super::pages::{Share, Span, scatter};

/// The progress of a source that has finished a pass. Otherwise progress is a number of pages.
pub(super) const DONE: u16 = u16::MAX;

/// For each page of a block, the cells of a pass's spans.
pub(super) type Locks = Vec<Vec<SeizedCell>>;

pub(super) struct Source {
    pub(super) share: Share,
    /// It has its own KV memory, so its reports bring the bytes.
    pub(super) is_remote: bool,
}

pub(super) struct Ledger {
    pub(super) sources: Vec<Source>,
    /// The cause, once the node has failed.
    passes: Mutex<Result<BTreeMap<u64, Open>, String>>,
    advanced: Condvar,
}

struct Open {
    spans: Vec<Span>,
    /// Empty on other hosts.
    locks: Locks,
    /// Of each source.
    progress: Vec<u16>,
}

impl Open {
    fn complete(&self) -> u16 {
        self.progress.iter().copied().min().unwrap_or(DONE)
    }
}

impl Ledger {
    pub(super) fn new(sources: Vec<Source>, fate: &Fate) -> Arc<Self> {
        let ledger = Arc::new(Self { sources, passes: Mutex::new(Ok(BTreeMap::new())), advanced: Condvar::new() });
        let ending = ledger.clone();
        fate.at_end(move |cause| {
            *ending.passes.lock() = Err(cause.to_owned());
            ending.advanced.notify_all();
        });
        ledger
    }

    /// Call before any source hears of the pass.
    pub(super) fn open(&self, pass: u64, spans: Vec<Span>, locks: Locks) {
        let progress = self.sources.iter().map(|source| source.share.next_page(0)).collect();
        if let Ok(passes) = &mut *self.passes.lock() {
            passes.insert(pass, Open { spans, locks, progress });
        }
    }

    /// Takes a report: see [`super::message::Message::Progress`].
    pub(super) fn advance(&self, source: usize, pass: u64, pages: u16, mut bytes: &[u8]) -> Result<(), String> {
        let (mut passes, Source { share, is_remote }) = (self.passes.lock(), &self.sources[source]);
        let wrong = || format!("a rank's report does not fit pass {pass}");
        let open = passes.as_mut().map_err(|cause| cause.clone())?.get_mut(&pass).ok_or_else(wrong)?;
        let (before, from) = (open.complete(), open.progress[source]);
        for (page, cells) in open.locks.iter_mut().enumerate().take(pages.into()).skip(from.into()).filter(|_| *is_remote) {
            for (span, cell) in open.spans.iter().zip(cells) {
                scatter(&mut bytes, share.written(page, span), cell).ok_or_else(wrong)?;
            }
        }
        if !bytes.is_empty() {
            return Err(wrong());
        }
        open.progress[source] = from.max(pages);
        let complete = open.complete();
        if complete > before {
            open.locks.iter_mut().take(complete.into()).for_each(Vec::clear);
            self.advanced.notify_all();
        }
        Ok(())
    }

    /// The progress of the slowest source.
    pub(super) fn complete(&self, pass: u64) -> u16 {
        self.passes.lock().as_ref().ok().and_then(|passes| passes.get(&pass)).map_or(0, Open::complete)
    }

    /// Waits until that is beyond `seen`, and returns it. [`DONE`] closes the pass.
    pub(super) fn wait(&self, pass: u64, seen: u16) -> Result<u16, String> {
        let mut state = self.passes.lock();
        loop {
            let passes = state.as_mut().map_err(|cause| cause.clone())?;
            match passes[&pass].complete() {
                DONE => return Ok(passes.remove(&pass).map_or(DONE, |open| open.complete())),
                complete if complete > seen => return Ok(complete),
                _ => self.advanced.wait(&mut state),
            }
        }
    }
}

/// Locks all pages of the blocks in `spans`. Whoever holds one may be waiting for another, so this waits with none in hand.
pub(super) fn lock(slab: &KvSlab, spans: &[Span]) -> Locks {
    loop {
        if let Some(locks) = lock_or_wait(slab, spans) {
            return locks;
        }
    }
}

/// One try of [`lock`]. It never succeeds for a block that has lost its pages.
pub(super) fn lock_or_wait(slab: &KvSlab, spans: &[Span]) -> Option<Locks> {
    let page =
        |page| spans.iter().map(|span| slab.try_seize(span.slot, page).ok_or((span.slot, page))).collect::<Result<Vec<_>, _>>();
    (0..slab.layers()).map(page).collect::<Result<Locks, _>>().map_err(|(slot, page)| drop(slab.seize(slot, page))).ok()
}
