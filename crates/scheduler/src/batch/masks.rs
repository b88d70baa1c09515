//! Sequences with a grammar get their token masks outside the step ([`MaskJob`]), and sit out steps until they have them.
//!
//! A step waits briefly for masks that have been quick, or such sequences would compute only in every other step. A grammar that
//! takes more CPU time than its budget fails its request.

use alloc::boxed::Box;
use alloc::format;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::any::Any;
use core::panic::AssertUnwindSafe;

use millrace_types::engine::{MaskError, MaskJob, TokenMask};
use millrace_types::ids::{Time, TokenId};
use millrace_types::message::FailKind;

use super::sequence::{Phase, Sequence};
use super::{Failure, Rank, Sequences};

/// The longest that grammars delay a step.
pub(super) const STEP_WAIT_MAX_US: u64 = 2_000;
/// A job is slow if the one before it took this much CPU time,
const SLOW_US: u64 = 10_000;
/// or if it is the first, and has more grammar to compile or more tokens to replay than this.
const QUICK_GRAMMAR_BYTES_MAX: usize = 4 << 10;
const QUICK_REPLAY_TOKENS_MAX: usize = 64;

/// Decides which sequences get a mask job, and how long a step waits for those jobs.
#[derive(Debug, Default)]
pub(super) struct Masks {
    is_enabled: bool,
    /// The next step waits for masks until then.
    wait_until: Option<Time>,
}

/// One sequence's exchange with the masker.
#[derive(Debug, Default)]
pub(super) struct Grammar {
    /// Of its text, which is too long to compare for each pair of sequences in each step.
    hash: u64,
    /// When the job that is out was asked for.
    asked: Option<Time>,
    /// How many of the sequence's tokens the last job followed; 0 before the first.
    position: usize,
    state: AssertUnwindSafe<Option<Box<dyn Any + Send + Sync>>>,
    /// For the token at `position`, and after each token of `draft`.
    masks: Vec<TokenMask>,
    draft: Vec<TokenId>,
    /// How long the last job took to come back.
    latency_us: Option<u64>,
    is_slow: bool,
    spent_us: u64,
}

impl Grammar {
    /// The masks for a row and for the `draft_tokens` after it.
    pub fn masks(&self, draft_tokens: usize) -> Vec<TokenMask> {
        self.masks[..=draft_tokens].to_vec()
    }

    /// Whether the last job came back within `wait_us`.
    pub fn was_within(&self, wait_us: u64) -> bool {
        self.latency_us.is_some_and(|latency_us| latency_us <= wait_us)
    }

    /// Takes back a job of a sequence with `answered` output tokens.
    fn finish(&mut self, now: Time, job: MaskJob, answered: u32) -> Result<(), MaskError> {
        self.latency_us = self.asked.take().map(|asked| now.since(asked));
        (self.state, self.masks, self.draft) = (job.state, job.masks?, job.draft);
        self.draft.truncate(self.masks.len().checked_sub(1).ok_or("the grammar gave no token mask")?);
        (self.is_slow, self.spent_us) = (job.cpu_us >= SLOW_US, self.spent_us.saturating_add(job.cpu_us));
        Ok(MaskJob::check_budget(self.spent_us, answered.into())?)
    }
}

impl Masks {
    /// For a driver that computes masks beside the steps. With the default, the engine computes them in the step.
    pub const fn enabled() -> Self {
        Self { is_enabled: true, wait_until: None }
    }

    /// Makes a new sequence wait for its masks, if it has a grammar.
    pub fn add_grammar(&self, sequence: &mut Sequence) {
        if let Some(extras) = sequence.extras.as_mut().filter(|_| self.is_enabled) {
            let hash = extras.options.logits.grammar.as_ref().map(|lark| xxhash_rust::xxh3::xxh3_64(lark.as_bytes()));
            extras.grammar = hash.map(|hash| Grammar { hash, ..Grammar::default() });
        }
    }

    /// The admitted sequences that have new tokens and no job. One whose KV is still arriving compiles its grammar meanwhile.
    pub fn jobs_due(&self, sequences: &Sequences) -> Vec<Rank> {
        if !self.is_enabled {
            return Vec::new();
        }
        let is_behind =
            |s: &Sequence| s.grammar().is_some_and(|grammar| grammar.asked.is_none() && grammar.position < s.tokens.len());
        let due = sequences.iter().filter(|(_, s)| s.is_seated() && !s.awaits_trial() && is_behind(s));
        due.map(|(rank, _)| *rank).collect()
    }

    /// Decides whether the next step waits for a mask that is about to come. Only the end of a step starts such a wait, so arrivals
    /// cannot prolong it.
    pub fn delay_step(&mut self, now: Time, sequences: &Sequences) -> bool {
        let decoding = sequences.values().filter(|s| s.phase == Phase::Running && s.prefill.first_step.is_some());
        let asked = decoding.filter_map(|s| s.grammar().filter(|grammar| grammar.was_within(STEP_WAIT_MAX_US))?.asked);
        self.wait_until = asked.map(|asked| asked.after(STEP_WAIT_MAX_US)).filter(|until| *until > now).min();
        self.wait_until.is_some()
    }

    /// When the next step stops waiting for masks.
    pub const fn deadline(&self) -> Option<Time> {
        self.wait_until
    }

    /// Asserts that no sequence waits for a mask that nobody computes, and that no job has followed an unknown token.
    pub fn check(&self, sequences: &Sequences) {
        for sequence in sequences.values() {
            let Some(grammar) = sequence.grammar() else { continue };
            assert!(self.is_enabled, "{} waits for masks that nobody computes", sequence.attempt);
            assert!(grammar.position <= sequence.tokens.len(), "the grammar of {} is ahead of its tokens", sequence.attempt);
        }
    }
}

impl Sequence {
    pub(super) fn grammar(&self) -> Option<&Grammar> {
        self.extras.as_ref()?.grammar.as_ref()
    }

    pub(super) fn grammar_hash(&self) -> Option<u64> {
        self.grammar().map(|grammar| grammar.hash)
    }

    /// Whether it has to sit out steps. Its prompt waits too, so that no KV transfer stands open while a grammar compiles.
    pub(super) fn lacks_a_mask(&self) -> bool {
        self.grammar().is_some_and(|grammar| grammar.asked.is_some() || grammar.position < self.tokens.len())
    }

    /// Whether it waits for its grammar to compile, or for a mask that will not come in time for the next step.
    pub(super) fn awaits_slow_mask(&self) -> bool {
        self.lacks_a_mask() && self.grammar().is_some_and(|grammar| grammar.masks.is_empty() || grammar.is_slow)
    }

    /// Whether a draft may have `token` at `index`, given that it may have those before: there is a mask for what follows it.
    pub(super) fn has_mask_after(&self, index: usize, token: TokenId) -> bool {
        self.grammar().is_none_or(|grammar| grammar.draft.get(index) == Some(&token))
    }

    /// Takes back a job. Returns the failure of a sequence whose grammar allows no token or is over its budget.
    pub(super) fn end_mask_job(&mut self, now: Time, job: MaskJob) -> Option<Failure> {
        if matches!(self.phase, Phase::Retired | Phase::Doomed) {
            return None;
        }
        let answered = self.answered();
        // An attempt that ended can be asked for anew, with options of its own.
        let extras = self.extras.as_mut().filter(|extras| Arc::as_ptr(&extras.options) == job.options.as_ptr())?;
        let error = extras.grammar.as_mut()?.finish(now, job, answered).err()?;
        let kind = if error.is_shortage { FailKind::MemoryShortage } else { FailKind::BadTicket };
        Some(Failure { attempt: self.attempt, kind, detail: format!("structured output: {}", error.message) })
    }

    /// The job for the masks after the newest token, and after each token of `draft`.
    pub(super) fn begin_mask_job(&mut self, now: Time, draft: Vec<TokenId>) -> Option<MaskJob> {
        let extras = self.extras.as_mut()?;
        let grammar = extras.grammar.as_mut()?;
        let tokens = self.tokens[grammar.position.max(self.prompt_tokens)..].to_vec();
        let is_large = extras.options.logits.grammar.as_ref()?.len() > QUICK_GRAMMAR_BYTES_MAX;
        let is_slow = if grammar.position == 0 { is_large || tokens.len() > QUICK_REPLAY_TOKENS_MAX } else { grammar.is_slow };
        (grammar.asked, grammar.position) = (Some(now), self.tokens.len());
        let mut job = MaskJob::new(self.attempt, self.owner, &extras.options);
        job.state = core::mem::take(&mut grammar.state);
        job.tokens = tokens;
        job.draft = draft;
        job.is_slow = is_slow;
        Some(job)
    }
}
