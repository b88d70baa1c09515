//! The simulated engine's logits options. A penalty makes a token depend on all tokens that its processor was given, so options or
//! tokens that do not reach an engine change the answer (I2). Scores name their request, position and token.
//!
//! I12: each token arrives with its own scores, and the first with those of its prompt. A token mask is a hash of the output that
//! its grammar was given, so the engine can tell that each row has the mask for its own position.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_types::engine::{MaskJob, RowOptions, SampledToken, StepInput, StepOutput, TokenMask};
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::message::{LogitsOptions, Logprobs, Options, Scores};
use millrace_types::sampling::mix;

use crate::event::Client;
use crate::gateway::client;
use crate::memory;
use crate::random::Random;

/// Options that change the answer, ask for scores, or both.
pub fn draw(random: &mut Random) -> LogitsOptions {
    let mut logits = LogitsOptions::default();
    logits.presence_penalty = random.pick(&[0.0, 0.5, 1.0]);
    logits.grammar = (logits.presence_penalty == 1.0).then(String::new);
    logits.logprobs = random.pick(&[None, Some(0), Some(2)]);
    logits.prompt_logprobs = random.pick(&[None, None, None, Some(1)]);
    logits
}

/// What the processors add to the hash from which the token after `tokens` is sampled.
pub fn penalty(logits: &LogitsOptions, tokens: &[TokenId]) -> u64 {
    let seed = u64::from(logits.presence_penalty.to_bits());
    if seed == 0 { 0 } else { tokens.iter().fold(seed, |hash, token| mix(hash ^ u64::from(*token))) }
}

/// Does a job of the scheduler. `chance` decides how much of the draft gets masks.
pub fn compute_masks(job: &mut MaskJob, chance: u64) {
    let state = job.state.0.get_or_insert_with(|| Box::new(Vec::<TokenId>::new()));
    let output: &mut Vec<TokenId> = state.downcast_mut().expect("the state of the last job");
    output.extend(&job.tokens);
    let masked = job.draft.len().min(chance as usize % 5);
    job.masks = Ok((0..=masked).map(|count| mask(&[output.as_slice(), &job.draft[..count]].concat())).collect());
}

fn mask(output: &[TokenId]) -> TokenMask {
    TokenMask::Only([output.iter().fold(1, |hash, token| mix(hash ^ u64::from(*token))) as u32].into())
}

/// The scores that must arrive with token `index` of an answer.
pub fn scores(id: Client, logits: &LogitsOptions, prompt: &[TokenId], index: u32, token: TokenId) -> Scores {
    let mut scores =
        Scores { token: logits.logprobs.map(|top| logprobs(id, top, prompt.len() as u32 + index, token)), ..Default::default() };
    if let Some(top) = logits.prompt_logprobs.filter(|_| index == 0) {
        scores.prompt = (1..).zip(&prompt[1..]).map(|(position, token)| logprobs(id, top, position, *token)).collect();
    }
    scores
}

fn logprobs(id: Client, top: u8, position: u32, token: TokenId) -> Logprobs {
    Logprobs::new(-(position as f32), id as u32, vec![(token, token as f32); top.into()])
}

/// The tokens that each sequence's processor has been given.
#[derive(Default)]
pub struct Processors(BTreeMap<AttemptId, (Arc<Options>, Vec<TokenId>)>);

impl Processors {
    /// Samples and scores a step, from the hashes of each row's layers.
    pub fn sample(&mut self, step: &StepInput, hashes: &[Vec<u64>], vocab: u32) -> StepOutput {
        self.0.retain(|_, (options, _)| Arc::strong_count(options) > 1);
        let (mut output, plain) = (StepOutput::for_step(step), LogitsOptions::default());
        let (mut logits, mut previous) = (&plain, None);
        let (mut masks, mut prompt_tokens) = ([].iter(), 0);
        for ((row, hashes), result) in step.rows.iter().zip(hashes).zip(&mut output.rows) {
            let id = client(row.attempt.request);
            match previous.filter(|(attempt, _)| *attempt == row.attempt) {
                Some((_, sampled)) if sampled == Some(row.tokens[0]) => self.accept(row.attempt, row.tokens[0]),
                Some(_) => {
                    previous = Some((row.attempt, None));
                    continue; // after a rejected draft token
                }
                None => {
                    logits = row.options.as_ref().map_or(&plain, |options| &options.options.logits);
                    row.options.iter().for_each(|options| self.sync(options));
                    // A rejected draft leaves masks of the sequence before unused.
                    (masks, prompt_tokens) =
                        row.options.as_ref().map_or(([].iter(), 0), |own| (own.masks.iter(), own.prompt_tokens));
                    let targets = row.options.iter().flat_map(|options| &options.targets).zip(row.start + 1..);
                    let top = logits.prompt_logprobs.unwrap_or(0);
                    result.prompt_logprobs = targets.map(|(token, position)| logprobs(id, top, position, *token)).collect();
                }
            }
            // The processor sees the token of a row ahead, and keeps it only when the next step brings it.
            let mut tokens = Cow::from(self.0.get(&row.attempt).map_or(&[][..], |(_, tokens)| tokens));
            if row.options.as_ref().is_some_and(|options| options.is_ahead) {
                tokens.to_mut().extend(&row.tokens);
            }
            result.token = row.sample.as_ref().map(|sampling| {
                let own = logits.grammar.as_ref().map(|_| mask(&tokens[prompt_tokens..]));
                assert_eq!(masks.next(), own.as_ref(), "I12: the token mask of {} at {}", row.attempt, row.end());
                let hashes = [hashes.as_slice(), &[penalty(logits, &tokens)]].concat();
                let mut token = SampledToken::new(memory::token(&hashes, vocab, sampling, row.sample_position()), 0.0);
                token.logprobs = logits.logprobs.map(|top| logprobs(id, top, row.end(), token.id));
                token
            });
            previous = Some((row.attempt, result.token.as_ref().map(|token| token.id)));
        }
        output
    }

    fn sync(&mut self, row: &RowOptions) {
        let (options, tokens) = self.0.entry(row.attempt).or_insert_with(|| (row.options.clone(), Vec::new()));
        if !Arc::ptr_eq(options, &row.options) {
            (*options, *tokens) = (row.options.clone(), Vec::new());
        }
        tokens.extend(&row.new_tokens);
    }

    fn accept(&mut self, attempt: AttemptId, token: TokenId) {
        self.0.entry(attempt).and_modify(|(_, tokens)| tokens.push(token));
    }
}
