//! Logits processors: penalties, biases, token masks and grammars. They say what is done to a row ([`Edits`]) before it is computed.
//!
//! The state of a sequence is a function of its tokens, so a node that takes it over builds the same state from the ticket.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Weak};

use millrace_checkpoint::{Grammars, TextCodec};
use millrace_types::engine::{MaskError, RowOptions, TokenMask};
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::message::{LogitsOptions, Options, TOP_LOGPROBS_MAX};
use millrace_types::sampling::Sampling;

use super::edits::Edits;
use super::grammar::{self, Grammar};
use super::thinking::Thinking;

/// Token ids beyond every vocabulary get no bit in a mask, which would be as long as they are large.
const MASK_TOKENS_MAX: TokenId = 1 << 22;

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
#[derive(Clone, Default)]
pub(crate) struct Processor {
    options: Weak<Options>,
    started: bool,
    output: Vec<TokenId>,
    /// Occurrences in the output.
    counts: BTreeMap<TokenId, u32>,
    /// Tokens of the prompt and the output, for the repetition penalty. One bit each, because the first step of a sequence takes in
    /// its whole prompt, and the prefix cache lets many long ones start in one step.
    seen: Vec<u32>,
    /// Only if the rows come without masks.
    grammar: Option<Grammar>,
    /// Output tokens that it has followed.
    in_grammar: usize,
    thinking: Thinking,
}

/// Where a sequence samples.
pub(crate) struct Position<'a> {
    pub row: &'a RowOptions,
    /// What its grammar allows here, if that was computed outside the step.
    pub mask: Option<&'a TokenMask>,
    pub sampling: &'a Sampling,
    /// One more output token comes before it, which only the device knows.
    pub awaits_token: bool,
}

impl Processor {
    /// For the token after those that it has seen. The error is for the client.
    pub(crate) fn edits(&mut self, at: Position, vocab: &Vocabulary) -> Result<Edits, String> {
        let (options, sampling) = (&at.row.options.logits, at.sampling);
        let mask = match (at.mask, &options.grammar) {
            (Some(mask), _) => mask.clone(),
            (None, Some(_)) => {
                self.grammar_mask(options, vocab).map_err(|error| format!("structured output: {}", error.message))?
            }
            (None, None) => TokenMask::Any,
        };
        let mut edits = Edits { top: options.logprobs.map(|top| top.min(TOP_LOGPROBS_MAX)), ..Edits::default() };
        edits.scores_processed = options.processed_logprobs;
        // A grammar can forbid the closing marker for a few tokens, as in the middle of a character. Nothing else can.
        let forced = options.thinking.as_ref().and_then(|budget| self.thinking.forced(budget));
        if let Some(token) = forced.filter(|token| grammar::allows(&mask, *token)) {
            return Ok(Edits { allowed: Some(mask_of([token])), ..edits });
        }
        edits.allowed = match (&options.allowed_tokens[..], &mask) {
            ([], TokenMask::Only(words)) => Some(words.clone()),
            ([], _) => None,
            (tokens, _) => Some(mask_of(tokens.iter().copied().filter(|token| grammar::allows(&mask, *token)))),
        };
        let words = options.bad_words.iter().filter_map(|word| word.split_last());
        edits.banned = words.filter(|(_, before)| self.output.ends_with(before)).map(|(last, _)| *last).collect();
        let mut biases = BTreeMap::<TokenId, f32>::new();
        options.logit_bias.iter().for_each(|(token, bias)| *biases.entry(*token).or_default() += bias);
        edits.biases = biases.into_iter().map(|(token, bias)| [token, bias.to_bits()]).collect();
        edits.repetition = options.repetition_penalty.map(|penalty| (penalty, self.seen.clone()));
        if options.frequency_penalty != 0.0 || options.presence_penalty != 0.0 {
            edits.counts = self.counts.iter().map(|(token, count)| [*token, *count]).collect();
            (edits.frequency, edits.presence) = (options.frequency_penalty, options.presence_penalty);
        }
        if self.output.len() + usize::from(at.awaits_token) < options.min_tokens as usize {
            edits.ends = sampling.eos.iter().chain(&vocab.eos).copied().collect();
        }
        let has_min_p = options.min_p > 0.0 && sampling.temperature > 0.0;
        Ok(Edits {
            min_p_offset: has_min_p.then(|| sampling.temperature * options.min_p.ln()),
            awaits_token: at.awaits_token,
            ..edits
        })
    }

    /// Catches up with the sequence's next tokens.
    pub(crate) fn advance(&mut self, row: &RowOptions, new_tokens: &[TokenId], vocab: &Vocabulary) {
        let (options, mut output) = (&row.options.logits, new_tokens);
        if options.repetition_penalty.is_some() {
            output.iter().for_each(|&token| set_bit(&mut self.seen, token));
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
    }

    fn grammar_mask(&mut self, options: &LogitsOptions, vocab: &Vocabulary) -> Result<TokenMask, MaskError> {
        let grammar = match &mut self.grammar {
            Some(grammar) => grammar,
            none => none.insert(Grammar::compile(options, vocab)?),
        };
        grammar.advance(&self.output[std::mem::replace(&mut self.in_grammar, self.output.len())..], vocab)?;
        grammar.mask()
    }
}

fn mask_of(tokens: impl IntoIterator<Item = TokenId>) -> Arc<[u32]> {
    let mut words = Vec::new();
    tokens.into_iter().for_each(|token| set_bit(&mut words, token));
    words.into()
}

fn set_bit(words: &mut Vec<u32>, token: TokenId) {
    if token < MASK_TOKENS_MAX {
        words.resize(words.len().max(token as usize / 32 + 1), 0);
        words[token as usize / 32] |= 1 << (token % 32);
    }
}
