//! The one internal request that every API is translated into.
//!
//! `prompt` makes its tokens, `sampling` reads the fields that all APIs share, `caching` finds the prefixes to retain, and
//! `breakpoints` the places at which later prompts will resume.
//! [`crate::transcript`] turns the sampled tokens into events, and an adapter's [`Writer`](crate::adapters::Writer) puts those in its API's format.

mod breakpoints;
mod caching;
mod grammar;
mod images;
mod outline;
pub(crate) mod prompt;
mod rendered;
pub(crate) mod sampling;
mod thinking;
pub(crate) mod truncation;
pub(crate) mod written;

use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, Special, TokenCache};
use millrace_control::types::Extras;
use millrace_types::identity::TenantKey;
use millrace_types::ids::TokenId;
use millrace_types::sampling::Sampling;

use crate::chat::{AnswerCheck, Overrides, Parser};
use crate::request::Rules;
use crate::transcript::Finish;

pub use grammar::GrammarCheck;
pub(crate) use rendered::common_length;

/// Choices of a stream that a failover proxy can resume. A request may have as many choices as memory allows.
pub const CHOICES_MAX: usize = crate::request::PROMPTS_MAX;
/// The memory that a gateway keeps for a choice from the start of its request, beside its prompt and tokens.
pub const CHOICE_BYTES: usize = 4 << 10;
/// The [`Generation::option_bytes`] of the choices that run at a time. A prefill node may pass all of them on at once, over a link
/// that tenants share.
pub const RUNNING_OPTION_BYTES_MAX: usize = 40 << 20;
/// Log probabilities of all prompts of one request: for each position, two more than its alternatives. They arrive at once, and as
/// JSON each takes some hundred bytes of memory.
pub(crate) const RESPONSE_SCORES_MAX: usize = 1 << 21;

/// What a request is checked against.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The model and the caller's limits.
    pub rules: Rules<'a>,
    /// The operator's choice of tool and reasoning parsers.
    pub overrides: Overrides,
    /// Tokens of a KV block: the prefix cache stores only whole ones.
    pub block_tokens: u32,
    /// Where the caller's earlier texts have their tokens.
    pub token_cache: Option<(&'a TokenCache, TenantKey)>,
    /// The longest sequence that a node's KV pool holds.
    pub pool_tokens: usize,
    /// The sampling defaults of weights that the model was switched to.
    pub switched_defaults: Option<&'a millrace_checkpoint::GenerationDefaults>,
}

impl<'a> From<Rules<'a>> for Context<'a> {
    fn from(rules: Rules<'a>) -> Self {
        Self {
            rules,
            overrides: Overrides::default(),
            block_tokens: 16,
            token_cache: None,
            pool_tokens: usize::MAX,
            switched_defaults: None,
        }
    }
}

impl<'a> Context<'a> {
    pub(crate) fn checkpoint(&self) -> &'a Checkpoint {
        self.rules.checkpoint
    }

    fn defaults(&self) -> &'a millrace_checkpoint::GenerationDefaults {
        self.switched_defaults.unwrap_or(self.rules.checkpoint.generation())
    }
}

/// A validated request. Choice `i` is sample `i % n` of prompt `i / n`.
pub struct Generation {
    /// None is empty.
    pub prompts: Vec<Vec<TokenId>>,
    /// Samples of each prompt.
    pub n: usize,
    /// With the seed of the first choice.
    pub sampling: Sampling,
    /// The client chose the seed.
    pub seeded: bool,
    /// Narrows the sharing of cached blocks.
    pub cache_salt: Vec<u8>,
    /// Logits processors, cache hints and priority.
    pub extras: Extras,
    /// How tokens become text.
    pub decoding: Decoding,
    /// Server-sent events, or one body.
    pub stream: bool,
    /// Add the latency breakdown.
    pub timings: bool,
}

impl Generation {
    /// Choices in all.
    #[must_use]
    pub fn choices(&self) -> usize {
        self.prompts.len() * self.n
    }

    /// About how many bytes of logits processors and image descriptions go to the nodes with each choice.
    #[must_use]
    pub fn option_bytes(&self) -> usize {
        let logits = &self.extras.options.logits;
        let words = logits.bad_words.iter().map(|word| word.len() + 2).sum::<usize>();
        let tokens = logits.allowed_tokens.len() + 2 * logits.logit_bias.len() + words;
        let images: usize = self.extras.options.images.images.iter().map(|image| size_of_val(image) + 4 * image.spans.len()).sum();
        logits.grammar.as_ref().map_or(0, String::len) + tokens * size_of::<TokenId>() + images
    }

    /// The sampling parameters of one choice. With a seed, equal prompts get equal samples; without one, all choices differ.
    #[must_use]
    pub fn sampling_of(&self, choice: usize) -> Sampling {
        let offset = if self.seeded { choice % self.n } else { choice };
        Sampling { seed: self.sampling.seed.wrapping_add(offset as u64), ..self.sampling.clone() }
    }
}

/// How tokens become text.
#[derive(Clone, Debug)]
pub struct Decoding {
    /// The text continues the prompt's, so its first word may begin with a space.
    pub continues_prompt: bool,
    /// Strings that end the output.
    pub stops: Vec<String>,
    /// End tokens that the client chose, and how to report each.
    pub stop_tokens: Vec<(TokenId, Finish)>,
    /// Keep the stop string or token in the text.
    pub include_stop: bool,
    /// Which special tokens are text.
    pub special: Special,
    /// Separates reasoning and tool calls from content.
    pub parser: Parser,
    /// Judges a structured answer whose grammar may allow more than its schema.
    pub answer_check: Option<Arc<AnswerCheck>>,
    /// The request only fills the cache. Its one token is left out of the response and of usage.
    pub is_prewarm: bool,
}
