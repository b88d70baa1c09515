//! Logits processors: penalties, biases, token masks and grammars, in vLLM's order and with its meaning.
//!
//! The state of a sequence is a function of its tokens, so a node that takes it over builds the same state from the ticket.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use millrace_checkpoint::{Grammars, TextCodec};
use millrace_types::engine::{RowOptions, TokenMask};
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::message::{LogitsOptions, Options};
use millrace_types::sampling::Sampling;

use super::grammar::{self, Grammar};
use super::thinking::Thinking;

const MASKED: f32 = f32::NEG_INFINITY;

/// What processors need to know of the model.
#[derive(Clone)]
pub(crate) struct Vocabulary {
    /// `None` without a tokenizer.
    pub grammars: Option<Grammars>,
    pub text: Option<TextCodec>,
    /// The model's own end tokens.
    pub eos: Vec<TokenId>,
}

/// The processors of all sequences that have any.
#[derive(Default)]
pub(crate) struct Processors(HashMap<AttemptId, Processor>);

impl Processors {
    /// Takes out the processor of a row; a new one if its sequence has not sampled here yet.
    pub(crate) fn take(&mut self, row: &RowOptions) -> Processor {
        let options = Arc::downgrade(&row.options);
        let known = self.0.remove(&row.attempt).filter(|known| known.options.ptr_eq(&options));
        known.unwrap_or_else(|| Processor { options, ..Processor::default() })
    }

    pub(crate) fn put_back(&mut self, attempt: AttemptId, processor: Processor) {
        self.0.insert(attempt, processor);
    }

    /// Drops the state of sequences that the scheduler has forgotten.
    pub(crate) fn prune(&mut self) {
        self.0.retain(|_, processor| processor.options.strong_count() > 0);
    }
}

/// The state of one sequence.
#[derive(Default)]
pub(crate) struct Processor {
    options: Weak<Options>,
    started: bool,
    output: Vec<TokenId>,
    /// Occurrences in the output.
    counts: BTreeMap<TokenId, u32>,
    /// Tokens of the prompt and the output, for the repetition penalty. One bit each, because the first step of a sequence takes in
    /// its whole prompt, and the prefix cache lets many long ones start in one step.
    seen: Vec<u64>,
    /// Only if the rows come without masks.
    grammar: Option<Grammar>,
    thinking: Thinking,
}

/// Where a sequence samples.
pub(crate) struct Position<'a> {
    pub row: &'a RowOptions,
    /// The sequence's tokens since it last sampled.
    pub new_tokens: &'a [TokenId],
    /// What its grammar allows here, if that was computed outside the step.
    pub mask: Option<&'a TokenMask>,
    pub sampling: &'a Sampling,
}

impl Processor {
    /// Catches up with the new tokens and changes `logits` for the next one. The error is for the client.
    pub(crate) fn apply(&mut self, at: Position, vocab: &Vocabulary, logits: &mut [f32]) -> Result<(), String> {
        let (options, sampling) = (&at.row.options.logits, at.sampling);
        let output = self.advance(at.row, at.new_tokens, vocab);
        match (at.mask, &options.grammar) {
            (Some(mask), _) => grammar::apply(mask, logits),
            (None, Some(_)) => {
                let mask = self.grammar_mask(options, output, vocab).map_err(|error| format!("structured output: {error}"))?;
                grammar::apply(&mask, logits);
            }
            (None, None) => {}
        }
        // A grammar can forbid the closing marker for a few tokens, as in the middle of a character. Nothing else can.
        let forced = options.thinking.as_ref().and_then(|budget| self.thinking.forced(budget));
        if let Some((token, logit)) = forced.and_then(|token| Some((token, *logits.get(token as usize).filter(|l| **l > MASKED)?)))
        {
            logits.fill(MASKED);
            logits[token as usize] = logit;
            return Ok(());
        }
        self.mask(options, logits);
        options.logit_bias.iter().for_each(|&(token, bias)| change(logits, token, |logit| logit + bias));
        self.penalize(options, logits);
        if self.output.len() < options.min_tokens as usize {
            mask_unless_last(logits, sampling.eos.iter().chain(&vocab.eos));
        }
        if !logits.iter().any(|logit| *logit > MASKED) {
            return Err("the request's token masks and grammar together allow no next token".into());
        }
        if options.min_p > 0.0 && sampling.temperature > 0.0 {
            let floor = logits.iter().copied().fold(MASKED, f32::max) + sampling.temperature * options.min_p.ln();
            logits.iter_mut().filter(|logit| **logit < floor).for_each(|logit| *logit = MASKED);
        }
        Ok(())
    }

    /// Returns those of `new_tokens` that are output.
    fn advance<'a>(&mut self, row: &RowOptions, new_tokens: &'a [TokenId], vocab: &Vocabulary) -> &'a [TokenId] {
        let (options, mut output) = (&row.options.logits, new_tokens);
        if options.repetition_penalty.is_some() {
            output.iter().for_each(|&token| self.see(token));
        }
        if !std::mem::replace(&mut self.started, true) {
            output = output.get(row.prompt_tokens..).unwrap_or_default();
            self.thinking = options.thinking.as_ref().map(Thinking::new).unwrap_or_default();
        }
        for &token in output {
            self.output.push(token);
            *self.counts.entry(token).or_default() += 1;
            if let Some((budget, text)) = options.thinking.as_ref().zip(vocab.text.as_ref()) {
                self.thinking.push(budget, token, &text.token_bytes(token));
            }
        }
        output
    }

    fn see(&mut self, token: TokenId) {
        let word = token as usize / 64;
        if word >= self.seen.len() {
            self.seen.resize(word + 1, 0);
        }
        self.seen[word] |= 1 << (token % 64);
    }

    fn grammar_mask(&mut self, options: &LogitsOptions, output: &[TokenId], vocab: &Vocabulary) -> Result<TokenMask, String> {
        let grammar = match &mut self.grammar {
            Some(grammar) => grammar,
            none => none.insert(Grammar::compile(options, vocab)?),
        };
        grammar.advance(output, vocab)?;
        grammar.mask()
    }

    fn mask(&self, options: &LogitsOptions, logits: &mut [f32]) {
        if !options.allowed_tokens.is_empty() {
            let kept: Vec<_> =
                options.allowed_tokens.iter().filter_map(|&token| Some((token, *logits.get(token as usize)?))).collect();
            logits.fill(MASKED);
            kept.into_iter().for_each(|(token, logit)| logits[token as usize] = logit);
        }
        for (last, before) in options.bad_words.iter().filter_map(|word| word.split_last()) {
            if self.output.ends_with(before) {
                change(logits, *last, |_| MASKED);
            }
        }
    }

    fn penalize(&self, options: &LogitsOptions, logits: &mut [f32]) {
        if let Some(penalty) = options.repetition_penalty {
            let penalized = |logit: f32| if logit > 0.0 { logit / penalty } else { logit * penalty };
            for (first, mut word) in (0..).step_by(64).zip(self.seen.iter().copied()) {
                while word != 0 {
                    change(logits, first + word.trailing_zeros(), penalized);
                    word &= word - 1;
                }
            }
        }
        if options.frequency_penalty != 0.0 || options.presence_penalty != 0.0 {
            for (&token, &count) in &self.counts {
                change(logits, token, |logit| logit - options.frequency_penalty * count as f32 - options.presence_penalty);
            }
        }
    }
}

/// Changes one logit unless it is masked. An extreme penalty must not overflow it.
fn change(logits: &mut [f32], token: TokenId, new: impl Fn(f32) -> f32) {
    if let Some(logit) = logits.get_mut(token as usize).filter(|logit| **logit > MASKED) {
        *logit = new(*logit).min(f32::MAX);
    }
}

/// Masks `tokens`, unless nothing else is allowed: a complete grammar ends the output even before `min_tokens`.
fn mask_unless_last<'a>(logits: &mut [f32], tokens: impl Iterator<Item = &'a TokenId>) {
    let before: Vec<_> = tokens.filter_map(|&token| Some((token as usize, *logits.get(token as usize)?))).collect();
    before.iter().for_each(|&(token, _)| logits[token] = MASKED);
    if !logits.iter().any(|logit| *logit > MASKED) {
        before.into_iter().for_each(|(token, logit)| logits[token] = logit);
    }
}
