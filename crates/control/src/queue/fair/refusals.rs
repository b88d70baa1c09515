//! Keeps one tenant's long prompts from being refused again and again while its shorter ones pass.
//!
//! Such a prompt is *protected*: it does not yield in the queue, and is served late instead of being refused. Only a few are protected
//! at a time, so that an overloaded cluster still sheds load.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use millrace_types::ids::{BlockHash, RequestId};
use millrace_types::planted::{Bug, planted};

/// Refusals in a row of one size class, after which its next prompt is protected.
const STRIKES_MAX: u8 = 2;
/// Protected prompts that wait for their first token: of a size class, and in all with those that are sent again.
const BY_SIZE_MAX: usize = 1;
const PROTECTED_MAX: usize = 4;
/// Refused prompts that are remembered, and for how long.
const PROMPTS_MAX: usize = 256;
const MEMORY: Duration = Duration::from_secs(120);

/// A prompt as this file sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prompt {
    /// The hash of its last full block.
    pub mark: Option<BlockHash>,
    pub uncached_tokens: u32,
    pub arrived: Instant,
}

impl Prompt {
    /// Each class has prompts twice as long as the one before.
    fn class(&self) -> usize {
        self.uncached_tokens.max(1).ilog2() as usize
    }
}

#[derive(Debug, Default)]
pub(super) struct Refusals {
    /// By size class.
    strikes: [u8; 32],
    passed: [Option<Instant>; 32],
    prompts: VecDeque<(BlockHash, Instant)>,
    protected: Vec<RequestId>,
}

impl Refusals {
    pub(super) fn passed(&mut self, now: Instant, prompt: &Prompt) {
        (self.strikes[prompt.class()], self.passed[prompt.class()]) = (0, Some(now));
    }

    /// A refusal counts only if a shorter prompt has passed lately.
    pub(super) fn refused(&mut self, now: Instant, prompt: &Prompt) {
        let is_recent = |then: &Instant| prompt.arrived.saturating_duration_since(*then) < Duration::from_secs(1);
        if self.passed[..prompt.class()].iter().flatten().any(is_recent) && !planted(Bug::RefusalForgotten) {
            self.strikes[prompt.class()] = self.strikes[prompt.class()].saturating_add(1);
            self.prompts.truncate(PROMPTS_MAX - 1);
            prompt.mark.into_iter().for_each(|mark| self.prompts.push_front((mark, now)));
        }
    }

    /// Decides whether a new prompt is protected.
    pub(super) fn protect(&mut self, id: RequestId, prompt: &Prompt) -> bool {
        let is_same = |(mark, at): &(BlockHash, Instant)| {
            Some(*mark) == prompt.mark && prompt.arrived.saturating_duration_since(*at) < MEMORY
        };
        let is_again = self.protected.len() < PROTECTED_MAX && self.prompts.iter().any(is_same);
        let is_owed = self.protected.len() < BY_SIZE_MAX && self.strikes[prompt.class()] >= STRIKES_MAX;
        if is_again || is_owed {
            self.prompts.retain(|refused| !is_same(refused));
            self.protected.push(id);
        }
        is_again || is_owed
    }

    /// The request has its first token, or has ended.
    pub(super) fn unprotect(&mut self, id: RequestId) {
        self.protected.retain(|protected| *protected != id);
    }
}
