//! The limits of a request, and the typed request bodies of the first release, which now go through [`crate::adapters`].

use millrace_checkpoint::{Checkpoint, Special};
use millrace_core::ids::TokenId;
use millrace_core::sampling::Sampling;
use serde::Deserialize;

use crate::adapters::{self, Api};
use crate::error::ApiError;
use crate::fields::Object;
use crate::generation::Generation;

/// Prompts in one completions request.
pub const PROMPTS_MAX: usize = 32;
/// Stop strings of one request, as OpenAI allows.
pub const STOPS_MAX: usize = 4;
/// Bytes of one stop string.
pub const STOP_BYTES_MAX: usize = 512;
/// Tokens of an answer when a completions request names none, as OpenAI has it.
pub const COMPLETION_TOKENS_DEFAULT: u32 = 16;

/// The fields of a request.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct Common(Object);

/// `POST /v1/completions`.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct CompletionBody(Common);

/// `POST /v1/chat/completions`.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct ChatBody(Common);

/// How the answer is written.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The kind of response.
    pub chat: bool,
    /// Server-sent events, or one body.
    pub stream: bool,
    /// A last chunk with the usage.
    pub include_usage: bool,
    /// Token ids beside the text.
    pub return_token_ids: bool,
    /// Where the time went, beside the usage.
    pub timings: bool,
    /// Strings that end the answer.
    pub stops: Vec<String>,
}

/// What requests are checked against.
#[derive(Clone, Copy)]
pub struct Rules<'a> {
    /// Tokenizer, context, end tokens.
    pub checkpoint: &'a Checkpoint,
    /// The public name of what is served.
    pub model: &'a str,
    /// Tokens of an answer that the caller may ask for; 0 for no limit.
    pub answer_max: u32,
    /// Tokens of prompt and answer that the cluster takes: an answer without a length of its own keeps to it.
    pub tokens_max: usize,
}

/// A request that can be run.
#[derive(Debug)]
pub struct Wanted {
    /// One for each choice.
    pub prompts: Vec<Vec<TokenId>>,
    /// How to draw.
    pub sampling: Sampling,
    /// The client chose the seed.
    pub seeded: bool,
    /// Narrows the sharing of cached blocks.
    pub cache_salt: Vec<u8>,
    /// How the answer is written.
    pub shape: Shape,
}

impl CompletionBody {
    /// The model that is asked for.
    #[must_use]
    pub fn model(&self) -> Option<&str> {
        self.0.model()
    }

    /// Checks everything.
    ///
    /// # Errors
    /// Names the field. What [`Wanted`] cannot express is refused.
    pub fn check(self, rules: &Rules) -> Result<Wanted, ApiError> {
        self.0.check(Api::Completions, rules)
    }
}

impl ChatBody {
    /// The model that is asked for.
    #[must_use]
    pub fn model(&self) -> Option<&str> {
        self.0.model()
    }

    /// Checks everything.
    ///
    /// # Errors
    /// Names the field. What [`Wanted`] cannot express is refused.
    pub fn check(self, rules: &Rules) -> Result<Wanted, ApiError> {
        self.0.check(Api::Chat, rules)
    }
}

impl Common {
    fn model(&self) -> Option<&str> {
        self.0.get("model")?.as_str()
    }

    fn check(self, api: Api, rules: &Rules) -> Result<Wanted, ApiError> {
        let asked = adapters::model(&self.0)?.ok_or_else(|| ApiError::invalid("model", "model is required"))?;
        if asked != rules.model {
            return Err(ApiError::no_model(asked, rules.model));
        }
        let (Generation { prompts, n, sampling, seeded, cache_salt, extras, decoding, stream, timings }, _) =
            api.accept(&(*rules).into(), &self.0)?;
        let fields = crate::fields::Fields::new(&self.0);
        fields.refuse(&["tools", "echo"])?;
        if n > 1 || !extras.options.logits.is_plain() || decoding.include_stop || matches!(decoding.special, Special::Keep) {
            let error = ApiError::invalid(None, "the request has sampling or output options that `Wanted` cannot hold");
            return Err(ApiError { code: "unsupported_parameter", ..error });
        }
        let include_usage = fields.object("stream_options")?.map_or(Ok(false), |options| options.flag("include_usage"))?;
        let return_token_ids = fields.flag("return_token_ids")?;
        let shape = Shape { chat: api == Api::Chat, stream, include_usage, return_token_ids, timings, stops: decoding.stops };
        Ok(Wanted { prompts, sampling, seeded, cache_salt, shape })
    }
}
