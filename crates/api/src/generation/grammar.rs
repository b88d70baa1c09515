//! Compiles a request's grammar at the gateway, so that a bad one gets a 400 and never reaches a node. This is the most expensive
//! check of a request, so a gateway makes it last, after the rate limits.

use std::sync::Arc;

use millrace_checkpoint::{GrammarError, Grammars};

use super::prompt::codec;
use super::{Context, Generation};
use crate::chat::{Culprit, GrammarSource};
use crate::error::ApiError;
use crate::fields::{Fields, Object};

/// A grammar up to this size compiles in milliseconds.
const QUICK_BYTES_MAX: usize = 4 << 10;
/// The fields that a grammar can come from, beside `tools`.
const SOURCES: [&str; 9] = [
    "structured_outputs",
    "response_format",
    "guided_json",
    "guided_regex",
    "guided_choice",
    "guided_grammar",
    "output_format",
    "output_config",
    "text",
];

/// A grammar that has yet to be compiled.
pub struct GrammarCheck {
    grammars: Grammars,
    lark: String,
    /// The field to blame.
    param: &'static str,
    source: Option<Arc<GrammarSource>>,
}

impl GrammarCheck {
    /// `None` if the `generation` that was read from `body` has no grammar.
    ///
    /// # Errors
    /// The model has no tokenizer.
    pub fn of(context: &Context, body: &Object, generation: &Generation) -> Result<Option<Self>, ApiError> {
        let Some(lark) = &generation.extras.options.logits.grammar else { return Ok(None) };
        let param = SOURCES.into_iter().find(|name| Fields::new(body).get(name).is_some()).unwrap_or("tools");
        codec(context.checkpoint(), param)?;
        let source = generation.decoding.parser.grammar_source.clone();
        Ok(context.checkpoint().grammars().map(|grammars| Self { grammars, lark: lark.clone(), param, source }))
    }

    /// Whether compiling it may take seconds.
    #[must_use]
    pub fn is_slow(&self) -> bool {
        self.lark.len() > QUICK_BYTES_MAX && !self.grammars.is_cached(&self.lark)
    }

    /// Compiles it as it is.
    ///
    /// # Errors
    /// Names the field, and why its grammar cannot be enforced.
    pub fn run(self) -> Result<(), ApiError> {
        Self { source: None, ..self }.run_with_fallback().map(drop)
    }

    /// Compiles it. If that fails for a tool that is not strict, gives the grammar that the request must use instead.
    ///
    /// # Errors
    /// Names the field or the strict tool, and why its grammar cannot be enforced.
    pub fn run_with_fallback(self) -> Result<Option<String>, ApiError> {
        let compile = |lark: &str| self.grammars.compile(lark).map(drop);
        let Err(error) = compile(&self.lark) else { return Ok(None) };
        let Some(source) = self.source.as_ref().filter(|_| !error.is_shortage()) else {
            return Err(refusal(self.param, self.param, &error));
        };

        source.fallback(error, compile).map(Some).map_err(|culprit| match culprit {
            Culprit::Answer(error) => refusal(self.param, self.param, &error),
            Culprit::Tool(name, error) => refusal("tools", &format!("strict tool `{name}`"), &error),
            Culprit::Tools(error) => refusal("tools", "the strict tools together", &error),
        })
    }
}

fn refusal(param: &'static str, what: &str, error: &GrammarError) -> ApiError {
    let message = format!("{what} cannot be enforced: {error}");
    if error.is_shortage() { ApiError::no_memory(message, false) } else { ApiError::invalid(param, message) }
}
