//! Request options beyond [`Sampling`](crate::sampling::Sampling), and the log probabilities that some of them ask for.

use alloc::string::String;
use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::TokenId;

/// Most alternatives that are reported for one position.
pub const TOP_LOGPROBS_MAX: u8 = 20;

/// What accompanies a ticket to the prefill node and on to the decode node. The default changes nothing.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Options {
    /// What the engine does to the logits.
    pub logits: LogitsOptions,
    /// Prefixes to keep cached. A hint.
    pub retain: Vec<Retain>,
    /// Hash of the client's cache key, or 0. A hint, too.
    pub cache_key: u64,
    /// Where the prefill node finds cached blocks. A hint, too.
    pub reads: super::Reads,
    /// The images among the prompt's tokens.
    pub images: super::PromptImages,
    /// The LoRA adapter. The ticket's `cache_salt` must be its [salt](super::Adapter::salt).
    pub adapter: Option<super::Adapter>,
    /// Asks for the prompt's embedding, which comes with one token that means nothing.
    pub pooling: Option<super::Pooling>,
    /// Where later prompts are likely to resume, in ascending order. A hint.
    pub breakpoints: Vec<super::Breakpoint>,
}

impl Options {
    /// Whether the engine needs them for every row of the sequence, not only to sample.
    #[must_use]
    pub const fn needs_engine(&self) -> bool {
        self.adapter.is_some() || self.pooling.is_some()
    }
}

/// Logits processors, with vLLM's meaning. Their state is a function of the tokens so far, so any node can continue a sequence.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogitsOptions {
    /// Drops tokens that are less likely than this fraction of the likeliest, after temperature.
    pub min_p: f32,
    /// Subtracted from the logit of each token that the output contains.
    pub presence_penalty: f32,
    /// Subtracted once for each occurrence in the output.
    pub frequency_penalty: f32,
    /// Divides positive and multiplies negative logits of tokens in the prompt or the output.
    pub repetition_penalty: Option<f32>,
    /// End tokens are masked until the output has this many tokens.
    pub min_tokens: u32,
    /// Added to logits.
    pub logit_bias: Vec<(TokenId, f32)>,
    /// The only tokens that may be sampled; empty allows all.
    pub allowed_tokens: Vec<TokenId>,
    /// Token sequences that the output must not contain.
    pub bad_words: Vec<Vec<TokenId>>,
    /// A grammar in llguidance's Lark syntax.
    pub grammar: Option<String>,
    /// Report each sampled token's log probability, with this many alternatives.
    pub logprobs: Option<u8>,
    /// The same for the prompt's tokens, which then bypass the prefix cache.
    pub prompt_logprobs: Option<u8>,
    /// Closes the reasoning when it has this many tokens.
    pub thinking: Option<ThinkingBudget>,
    /// `logprobs` are those of the distribution that is sampled: after penalties, temperature and filters.
    pub processed_logprobs: bool,
}

/// How long an answer may reason, and how its model marks reasoning.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ThinkingBudget {
    /// Most tokens between the markers.
    pub tokens: u32,
    /// The text that opens reasoning at the start of the answer. Empty if the prompt has opened it.
    pub open: String,
    /// The text that closes it.
    pub close: String,
    /// The tokens that are forced when the budget is spent, up to the end of `close`. Those after it lead to the final answer, and
    /// are forced only if the model has reasoned before.
    pub closing: Vec<TokenId>,
    /// `open` counts anywhere in the answer, and all blocks of reasoning share the budget.
    pub repeats: bool,
}

impl ThinkingBudget {
    /// For a model that reasons once, at the start of its answer.
    #[must_use]
    pub const fn new(tokens: u32, open: String, close: String, closing: Vec<TokenId>) -> Self {
        Self { tokens, open, close, closing, repeats: false }
    }
}

impl LogitsOptions {
    /// Whether plain sampling gives the same result.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Whether only the host can tell what a token does to the choice of the next one, for another reason than a grammar.
    #[must_use]
    pub const fn needs_each_token_beside_grammar(&self) -> bool {
        self.thinking.is_some() || !self.bad_words.is_empty() || self.processed_logprobs
    }
}

/// Keep the KV of a prompt's first `tokens` for `seconds` after its last use.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retain {
    /// Length of the prefix.
    pub tokens: u32,
    /// Its lifetime.
    pub seconds: u32,
}

impl Retain {
    /// A prefix length and its lifetime.
    #[must_use]
    pub const fn new(tokens: u32, seconds: u32) -> Self {
        Self { tokens, seconds }
    }
}

/// One position under the model's own distribution, before any processor or temperature.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Logprobs {
    /// Of the token at this position.
    pub logprob: f32,
    /// That token's rank; 1 is the likeliest.
    pub rank: u32,
    /// The likeliest tokens, in order.
    pub top: Vec<(TokenId, f32)>,
}

impl Logprobs {
    /// A token's log probability and rank, and the likeliest tokens at its position.
    #[must_use]
    pub const fn new(logprob: f32, rank: u32, top: Vec<(TokenId, f32)>) -> Self {
        Self { logprob, rank, top }
    }
}

/// The log probabilities that travel with one token.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Scores {
    /// Of the token itself.
    pub token: Option<Logprobs>,
    /// With the first token: of each prompt token after the first.
    pub prompt: Vec<Logprobs>,
    /// The answer to [`Options::pooling`], not normalised.
    pub embedding: Vec<f32>,
}

impl Scores {
    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.token.is_none() && self.prompt.is_empty() && self.embedding.is_empty()
    }
}
