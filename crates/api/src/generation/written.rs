//! What a response counts as written to the prompt cache: only what a later request can read.

use millrace_control::types::Retained;

use super::{Context, Generation};

/// The prefixes that a client has marked.
pub(crate) struct Marked {
    /// The tokens and the lifetime in seconds of each.
    prefixes: Vec<(u32, u32)>,
    block_tokens: u32,
    retained: Retained,
}

impl Marked {
    pub(crate) fn of(context: &Context, generation: &Generation) -> Self {
        // A prompt's last token is always computed, so the same prompt could not read a block that ends with it.
        let readable = generation.prompts[0].len().saturating_sub(1) as u32;
        let prefixes = generation.extras.options.retain.iter().map(|retain| (retain.tokens.min(readable), retain.seconds));
        Self { prefixes: prefixes.collect(), block_tokens: context.block_tokens, retained: generation.extras.retained.clone() }
    }

    /// Tokens in whole blocks after the `cached` ones that the node keeps for at least `seconds`. Known with the first token.
    pub(crate) fn written_tokens(&self, cached: u32, seconds: u32) -> u32 {
        let asked = self.prefixes.iter().filter(|(_, lifetime)| *lifetime >= seconds).map(|(tokens, _)| *tokens).max();
        let kept = asked.unwrap_or(0).min(self.retained.tokens_max());
        (kept / self.block_tokens * self.block_tokens).saturating_sub(cached)
    }
}
