//! The prompts that requests about caches and routing name.

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// A prompt, as exactly one of `tokens`, `text` and `messages`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prompt {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens: Option<Vec<u32>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// A chat, as the model's template takes it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub messages: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// A model or a LoRA adapter.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// The output tokens that a route is planned for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_new: Option<u32>,
}

/// The body of an HTTP request, and who would send it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HttpBody {
    pub request: String,
    pub tenant: Option<String>,
    pub model: Option<String>,
    /// `chat`, `completions`, `messages` or `responses`. Without it, the API is guessed.
    pub api: Option<String>,
}

/// The API that was tried first on an [`HttpBody`], and why it refused it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ApiRefusal {
    pub api: String,
    pub message: String,
}
