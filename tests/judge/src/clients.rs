//! Clients, and the requests that they write.

use std::time::Duration;

use millrace_control::types::RequestSpec;
use millrace_types::ids::TokenId;
use millrace_types::sampling::Sampling;

use crate::cluster::tenant_name;
use crate::random::Random;

/// The model's context. A session ends before it would exceed this.
const CONTEXT_TOKENS: usize = 131_072;
/// The bounds of lengths that are drawn.
const PROMPT_TOKENS: [f64; 2] = [4.0, 125_000.0];
const ANSWER_TOKENS: [f64; 2] = [1.0, 16_000.0];

/// A client that begins one session after another. Lengths and times are medians.
#[derive(Clone, Copy, Debug, Default)]
pub struct Client {
    /// Records are summed up by this name.
    pub kind: &'static str,
    pub tenant: usize,
    /// `None` behind the proxy.
    pub gateway: Option<usize>,
    pub from_us: u64,
    /// With a rate, it stands for a crowd: sessions begin at random times, whether or not the earlier ones have ended.
    pub sessions_per_s: f64,
    pub prompt_tokens: usize,
    pub answer_tokens: u32,
    /// Between an answer and the next request.
    pub pause_us: u64,
    /// Requests of one session; each further one has the last prompt, its answer and `added_tokens`. 0 counts as 1.
    pub turns: u32,
    pub added_tokens: usize,
    /// `None` for exact prompts, and for answers and pauses that are a little shorter than stated.
    pub spread: Option<Spread>,
    /// An answer is as likely to have up to 10 tokens as 10 to 100, and so on up to `answer_tokens`.
    pub has_unlike_answers: bool,
    /// Its prompts begin with so many tokens that all such clients have.
    pub shared_tokens: usize,
    /// It sends a session id.
    pub has_id: bool,
    /// It sends no `max_tokens`, and its answers end by themselves.
    pub is_unlimited: bool,
    pub is_flex: bool,
    pub priority: i32,
    /// Its `x-millrace-ttft-ms`.
    pub ttft_max: Option<Duration>,
}

/// The sigmas of log-normal distributions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Spread {
    pub prompt: f64,
    pub added: f64,
    pub answer: f64,
    pub pause: f64,
    pub turns: f64,
}

/// One user of a client, and its current session.
pub struct User {
    pub client: Client,
    random: Random,
    pub tokens: Vec<TokenId>,
    turns_left: u32,
    id: u64,
}

impl User {
    pub fn new(client: Client, seed: u64) -> Self {
        Self { client, random: Random::new(seed), tokens: Vec::new(), turns_left: 0, id: 0 }
    }

    pub fn is_in_session(&self) -> bool {
        self.turns_left > 0
    }

    pub fn end_session(&mut self) {
        self.turns_left = 0;
    }

    /// The next request, and the tokens of its prompt that no earlier request had.
    pub fn write(&mut self) -> (RequestSpec, u32) {
        let client = self.client;
        let spread = client.spread.unwrap_or_default();
        let answer_tokens = self.answer_tokens();
        let mut added_tokens = self.random.log_normal(client.added_tokens as f64, spread.added).round() as usize;

        if !self.is_in_session() || self.tokens.len() + added_tokens + answer_tokens as usize >= CONTEXT_TOKENS {
            self.id = if client.has_id { self.random.word() } else { 0 };
            self.turns_left = self.random.log_normal(client.turns.into(), spread.turns).round().max(1.0) as u32;
            self.tokens = (0..client.shared_tokens).map(|at| (at % 1000) as TokenId).collect();
            let drawn = self.random.log_normal(client.prompt_tokens as f64, spread.prompt);
            added_tokens = drawn.clamp(PROMPT_TOKENS[0], PROMPT_TOKENS[1]).round() as usize;
        }
        let mut text = Random::new(self.random.word());
        self.tokens.extend((0..added_tokens).map(|_| text.word() as TokenId % 100_000));
        self.turns_left -= 1;

        let mut spec = RequestSpec::new(tenant_name(client.tenant), self.tokens.clone(), self.sampling(answer_tokens));
        spec.session = self.id;
        spec.is_flex = client.is_flex;
        spec.priority = client.priority;
        spec.ttft_max = client.ttft_max;
        (spec, added_tokens as u32)
    }

    pub fn pause_us(&mut self) -> u64 {
        let median_us = self.client.pause_us as f64;
        match self.client.spread {
            Some(spread) => self.random.log_normal(median_us, spread.pause) as u64,
            None => (median_us * (1.0 - self.random.share() / 2.0)) as u64,
        }
    }

    /// Answers always vary, since equal ones would end together.
    fn answer_tokens(&mut self) -> u32 {
        let median = f64::from(self.client.answer_tokens);
        let drawn = match self.client.spread {
            _ if self.client.has_unlike_answers => median.powf(self.random.share()),
            Some(spread) => self.random.log_normal(median, spread.answer),
            None => median * (1.0 - self.random.share() / 4.0),
        };
        drawn.clamp(ANSWER_TOKENS[0], ANSWER_TOKENS[1]).round() as u32
    }

    fn sampling(&self, answer_tokens: u32) -> Sampling {
        let left_tokens = (CONTEXT_TOKENS - self.tokens.len()) as u32;
        let max_new = answer_tokens.min(left_tokens);
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: Vec::new(), ignore_eos: true };
        if !self.client.is_unlimited {
            return sampling;
        }
        let last = self.tokens.len() as u32 + max_new - 1;
        millrace_simulator::ending_at(Sampling { max_new: left_tokens, ..sampling }, last)
    }
}
