//! The limits of a request.

use millrace_checkpoint::Checkpoint;

/// Prompts in one completions request.
pub(crate) const PROMPTS_MAX: usize = 1024;
/// Stop strings of one request.
pub(crate) const STOPS_MAX: usize = 32;
/// Bytes of one stop string.
pub(crate) const STOP_BYTES_MAX: usize = 512;
/// Tokens of an answer when a completions request names none, as OpenAI has it.
pub(crate) const COMPLETION_TOKENS_DEFAULT: u32 = 16;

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
