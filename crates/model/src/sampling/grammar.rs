//! A sequence's place in its grammar, and its token masks. A node computes them outside the step, through [`masker`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_checkpoint::Matcher;
use millrace_types::engine::{MaskJob, Masker, TokenMask};
use millrace_types::ids::TokenId;
use millrace_types::message::LogitsOptions;

use super::processors::Vocabulary;

/// A draft is only a guess, so it gets masks only while its job has taken less than this.
const DRAFT_TIME_MAX: Duration = Duration::from_millis(1);

/// `None` after an end token: with `ignore_eos` the output goes on past the grammar's end, unconstrained.
pub(crate) struct Grammar(Option<Matcher>);

/// Does the jobs of sequences with this vocabulary.
pub(crate) fn masker(vocab: Vocabulary) -> Masker {
    Arc::new(move |job| job.masks = masks(job, &vocab))
}

fn masks(job: &mut MaskJob, vocab: &Vocabulary) -> Result<Vec<TokenMask>, String> {
    let began = Instant::now();
    // The options are not held while it works: the engine takes them as a sign that the sequence lives.
    let options = job.options.upgrade().ok_or("the sequence has ended")?;
    let logits = job.state.is_none().then(|| options.logits.clone());
    drop(options);
    if let Some(logits) = logits {
        job.state.0 = Some(Box::new(Grammar::compile(&logits, vocab)?));
    }
    let grammar = job.state.0.as_mut().and_then(|state| state.downcast_mut::<Grammar>()).ok_or("another engine's job")?;
    grammar.advance(&job.tokens, vocab)?;
    let mut masks = vec![grammar.mask()?];
    let mut ahead = None;
    for token in job.draft.iter().copied() {
        if began.elapsed() > DRAFT_TIME_MAX || !masks.last().is_some_and(|mask| allows(mask, token)) {
            break;
        }
        // On a copy, because not every grammar can be rolled back. If the sequence gets there, its next job meets the error again.
        let ahead = ahead.get_or_insert_with(|| grammar.clone());
        let Ok(mask) = ahead.advance(&[token], vocab).and_then(|()| ahead.mask()) else { break };
        masks.push(mask);
    }
    Ok(masks)
}

impl Grammar {
    /// Prescribed text gets the tokenizer's own tokens, so that the next turn hits it, unless the request has its own wishes for tokens.
    pub(crate) fn compile(options: &LogitsOptions, vocab: &Vocabulary) -> Result<Self, String> {
        let grammars = vocab.grammars.as_ref().ok_or("the model has no tokenizer")?;
        let lark = options.grammar.as_deref().unwrap_or_default();
        let names_tokens = !(options.logit_bias.is_empty() && options.allowed_tokens.is_empty() && options.bad_words.is_empty());
        let matcher = if names_tokens { grammars.compile_any_spelling(lark) } else { grammars.compile(lark) };
        Ok(Self(Some(matcher.map_err(|error| error.to_string())?)))
    }

    pub(crate) fn advance(&mut self, output: &[TokenId], vocab: &Vocabulary) -> Result<(), String> {
        for &token in output {
            self.0.take_if(|_| vocab.eos.contains(&token));
            let Some(matcher) = &mut self.0 else { break };
            matcher.advance(token).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    pub(crate) fn mask(&mut self) -> Result<TokenMask, String> {
        let Some(matcher) = &mut self.0 else { return Ok(TokenMask::Any) };
        Ok(TokenMask::Only(matcher.allowed().map_err(|error| error.to_string())?))
    }
}

impl Clone for Grammar {
    fn clone(&self) -> Self {
        Self(self.0.as_ref().map(Matcher::fork))
    }
}

pub(super) fn allows(mask: &TokenMask, token: TokenId) -> bool {
    let TokenMask::Only(words) = mask else { return true };
    words.get(token as usize / 32).is_some_and(|word| word >> (token % 32) & 1 == 1)
}
