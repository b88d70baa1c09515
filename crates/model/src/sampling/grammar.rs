//! A sequence's place in its grammar, and its token masks. A node computes them outside the step, through [`masker`].
//!
//! A grammar fails when a mask exceeds llguidance's limits, or all masks their CPU budget. That fails the request, unless the grammar is
//! optional at that place ([`GrammarSubject`]): a tool that is not strict never fails one.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_checkpoint::{GrammarError, GrammarSubject, Matcher};
use millrace_types::engine::{MaskError, MaskJob, Masker, TokenMask};
use millrace_types::ids::TokenId;
use millrace_types::message::LogitsOptions;

use super::processors::Vocabulary;

/// A draft is only a guess, so it gets masks only while its job has taken less than this.
const DRAFT_TIME_MAX: Duration = Duration::from_millis(1);

pub(crate) struct Grammar {
    /// `None` once the output is unconstrained: past an end token with `ignore_eos`, or after an optional grammar has failed.
    matcher: Option<Matcher>,
    output: Vec<TokenId>,
    spent_us: u64,
}

/// Does the jobs of sequences with this vocabulary, and adds their CPU time to [`MaskJob::cpu_us`].
pub(crate) fn masker(vocab: Vocabulary) -> Masker {
    Arc::new(move |job| {
        let began = Instant::now();
        let cpu_before_us = thread_cpu_us();
        let masks = masks(job, &vocab);

        let cpu_us = thread_cpu_us().zip(cpu_before_us).map(|(after, before)| after.saturating_sub(before));
        job.cpu_us += cpu_us.unwrap_or(u64::MAX).min(began.elapsed().as_micros() as u64);
        job.masks = masks.and_then(|masks| within_budget(job, masks));
    })
}

fn masks(job: &mut MaskJob, vocab: &Vocabulary) -> Result<Vec<TokenMask>, MaskError> {
    let began = Instant::now();
    // The options are not held while it works: the engine takes them as a sign that the sequence lives.
    let compile = || {
        let logits = job.options.upgrade().ok_or("the sequence has ended")?.logits.clone();
        Grammar::compile(&logits, vocab)
    };
    if job.options.strong_count() == 0 {
        return Err("the sequence has ended".into());
    }
    if job.state.is_none() {
        job.state.0 = Some(Box::new(compile()?));
    }

    let grammar = Grammar::of(&mut job.state.0)?;
    grammar.advance(&job.tokens, vocab)?;
    let mut masks = vec![grammar.mask()?];

    let Some(matcher) = &grammar.matcher else { return Ok(masks) };
    let mut ahead = None;
    for token in job.draft.iter().copied() {
        if began.elapsed() > DRAFT_TIME_MAX || !masks.last().is_some_and(|mask| allows(mask, token)) {
            break;
        }
        if vocab.eos.contains(&token) {
            masks.push(TokenMask::Any);
            break;
        }

        // On a copy, because not every grammar can be rolled back.
        let ahead = ahead.get_or_insert_with(|| matcher.fork());
        let Ok(allowed) = ahead.advance(token).and_then(|()| ahead.allowed()) else {
            // The copy's error has also stopped the lexer that both share, and a guess must not decide the sequence's fate.
            let mut fresh = compile()?;
            fresh.advance(&grammar.output, vocab)?;
            grammar.matcher = fresh.matcher;
            break;
        };
        masks.push(TokenMask::Only(allowed));
    }
    Ok(masks)
}

/// The masks of a finished job, once its CPU time is charged to its grammar.
fn within_budget(job: &mut MaskJob, masks: Vec<TokenMask>) -> Result<Vec<TokenMask>, MaskError> {
    let grammar = Grammar::of(&mut job.state.0)?;
    grammar.charge(job.cpu_us)?;
    if grammar.matcher.is_some() {
        return Ok(masks);
    }

    // The scheduler would fail the request for the time of a grammar that is gone.
    job.cpu_us = 0;
    Ok(vec![TokenMask::Any; job.draft.len() + 1])
}

/// Exact to a scheduler tick. A budget in wall time would fail requests because the machine is busy.
fn thread_cpu_us() -> Option<u64> {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    Some(stat.split(' ').next()?.parse::<u64>().ok()? / 1000)
}

impl Grammar {
    /// Prescribed text gets the tokenizer's own tokens, so that the next turn hits it, unless the request has its own wishes for tokens.
    pub(crate) fn compile(options: &LogitsOptions, vocab: &Vocabulary) -> Result<Self, MaskError> {
        let grammars = vocab.grammars.as_ref().ok_or("the model has no tokenizer")?;
        let lark = options.grammar.as_deref().unwrap_or_default();
        let names_tokens = !(options.logit_bias.is_empty() && options.allowed_tokens.is_empty() && options.bad_words.is_empty());
        let compiled = if names_tokens { grammars.compile_any_spelling(lark) } else { grammars.compile(lark) };

        let matcher = match compiled {
            Ok(matcher) => Some(matcher),
            // A shortage is no fault of the grammar, and the client is told to try again.
            Err(cause) if cause.is_shortage() => return Err(blame(&GrammarSubject::of(lark), &cause)),
            Err(cause) => {
                excuse(&GrammarSubject::of(lark), &cause)?;
                None
            }
        };
        Ok(Self { matcher, output: Vec::new(), spent_us: 0 })
    }

    pub(crate) fn advance(&mut self, output: &[TokenId], vocab: &Vocabulary) -> Result<(), MaskError> {
        self.output.extend(output);
        for &token in output {
            self.matcher.take_if(|_| vocab.eos.contains(&token));
            let Some(matcher) = &mut self.matcher else { break };
            if let Err(error) = matcher.advance(token) {
                self.give_up(&error)?;
            }
        }
        Ok(())
    }

    pub(crate) fn mask(&mut self) -> Result<TokenMask, MaskError> {
        let Some(matcher) = &mut self.matcher else { return Ok(TokenMask::Any) };
        match matcher.allowed() {
            Ok(allowed) => Ok(TokenMask::Only(allowed)),
            Err(error) => self.give_up(&error).map(|()| TokenMask::Any),
        }
    }

    fn of(state: &mut Option<Box<dyn Any + Send + Sync>>) -> Result<&mut Self, &'static str> {
        state.as_mut().and_then(|state| state.downcast_mut()).ok_or("another engine's job")
    }

    /// The scheduler has the same budget, but cannot tell whether a grammar is optional, or name a tool.
    fn charge(&mut self, cpu_us: u64) -> Result<(), MaskError> {
        self.spent_us = self.spent_us.saturating_add(cpu_us);
        MaskJob::check_budget(self.spent_us, self.output.len() as u64).or_else(|cause| self.give_up(&GrammarError::Refused(cause)))
    }

    /// Leaves the rest of the output unconstrained, if the grammar is optional here.
    fn give_up(&mut self, cause: &GrammarError) -> Result<(), MaskError> {
        if let Some(matcher) = &self.matcher {
            excuse(matcher.subject(), cause)?;
        }
        self.matcher = None;
        Ok(())
    }
}

impl Clone for Grammar {
    fn clone(&self) -> Self {
        Self { matcher: self.matcher.as_ref().map(Matcher::fork), output: self.output.clone(), spent_us: self.spent_us }
    }
}

/// Lets the failure of an optional grammar pass. For any other, the error is for the client.
fn excuse(subject: &GrammarSubject, cause: &GrammarError) -> Result<(), MaskError> {
    if *subject != GrammarSubject::Optional {
        return Err(blame(subject, cause));
    }
    tracing::warn!(%cause, "a call of a tool that is not strict goes on without its grammar");
    Ok(())
}

fn blame(subject: &GrammarSubject, cause: &GrammarError) -> MaskError {
    MaskError { message: subject.blame(&cause.to_string()), is_shortage: cause.is_shortage() }
}

pub(super) fn allows(mask: &TokenMask, token: TokenId) -> bool {
    let TokenMask::Only(words) = mask else { return true };
    words.get(token as usize / 32).is_some_and(|word| word >> (token % 32) & 1 == 1)
}
