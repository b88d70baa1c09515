//! Which of the generating APIs a request is for. Its methods are in [`crate::adapters`], which exports it, and in [`crate::request_id`].

/// The APIs that generate text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// OpenAI's `/v1/completions`.
    Completions,
    /// OpenAI's `/v1/chat/completions`.
    Chat,
    /// OpenAI's `/v1/responses`.
    Responses,
    /// Anthropic's `/v1/messages`.
    Messages,
}
