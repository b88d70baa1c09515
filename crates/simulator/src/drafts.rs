//! A draft head that is right as often as it is told to be. The scheduler asks for drafts and accepts them as on a real node.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::Layer;
use millrace_options::SpeculativeConfig;
use millrace_types::engine::{StepOutput, StepRow};
use millrace_types::sampling::{Sampling, mix};
use millrace_types::speculate::Speculation;

/// Rows of a step with drafts, as in the CUDA backend.
const ROWS_MAX: usize = 64;

/// The head of every node.
#[derive(Clone, Debug)]
pub struct Drafts {
    /// `--speculative-config`.
    pub config: SpeculativeConfig,
    /// For each position of a draft, the chance that it and all before it are accepted.
    pub acceptance_rates: Vec<f64>,
    /// Tokens that it can draft, if fewer than the model has.
    pub vocab_size: Option<u32>,
}

impl Drafts {
    /// With the model's vocabulary.
    #[must_use]
    pub const fn new(config: SpeculativeConfig, acceptance_rates: Vec<f64>) -> Self {
        Self { config, acceptance_rates, vocab_size: None }
    }

    /// Simulated tokens are random, so nothing is drafted from the context. `sequences_max` is `--max-num-seqs`.
    pub(crate) fn speculation(&self, spec: &ModelSpec, sequences_max: usize) -> Speculation {
        let may_grow = self.config.policy.is_fixed && !spec.layers.iter().any(Layer::is_recurrent);
        let mut speculation =
            Speculation::new(self.config.tokens_max, if may_grow { ROWS_MAX.max(sequences_max) } else { ROWS_MAX });
        (speculation.head, speculation.policy) = (true, self.config.policy);
        speculation.policy.prefers_model = true;
        speculation
    }

    /// Answers the requests for drafts in a step. Returns the context and the draft's length of each sequence that got one.
    pub(crate) fn answer(&self, rows: &[StepRow], output: &mut StepOutput, vocab_size: usize) -> Vec<(f64, usize)> {
        let (mut drafted, mut first) = (Vec::new(), 0);
        for rows in rows.chunk_by(|row, next| row.attempt == next.attempt) {
            let request = rows[0].options.as_ref().and_then(|options| options.draft.as_ref());
            if let Some((request, sampling)) = request.zip(rows[0].sample.as_ref()) {
                let is_right = |row: &&StepRow| row.tokens[0] == token_at(sampling, row.start, vocab_size);
                let last = rows[0].end() + rows[1..].iter().take_while(is_right).count() as u32;
                let chance = (mix(!sampling.seed ^ mix(last.into())) >> 11) as f64 / (1u64 << 53) as f64;
                let token = |(position, rate): (u32, &f64)| {
                    (token_at(sampling, position, vocab_size) + u32::from(chance >= *rate)) % vocab_size as u32
                };
                output.rows[first].draft = (last + 1..).zip(&self.acceptance_rates).take(request.tokens).map(token).collect();
                drafted.push((last.into(), output.rows[first].draft.len()));
            }
            first += rows.len();
        }
        drafted
    }
}

/// Sampling under which the simulated model ends its answer by itself, with the token at position `last`. The cluster learns only
/// `max_new`, as from a client. The position travels in the seed's upper half.
#[must_use]
pub fn ending_at(sampling: Sampling, last: u32) -> Sampling {
    let seed = u64::from(last) << 32 | sampling.seed & u64::from(u32::MAX);
    Sampling { seed, eos: vec![END_TOKEN], ignore_eos: false, ..sampling }
}

const END_TOKEN: u32 = 0;

/// The token that the simulated model samples for a position.
pub(crate) fn token_at(sampling: &Sampling, position: u32, vocab_size: usize) -> u32 {
    let token = (mix(sampling.seed ^ mix(position.into())) % vocab_size as u64) as u32;
    match sampling.eos[..] {
        [END_TOKEN] if u64::from(position) == sampling.seed >> 32 => END_TOKEN,
        [END_TOKEN] => token.max(END_TOKEN + 1),
        _ => token,
    }
}
