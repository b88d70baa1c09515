//! Released items that product code has replaced by more general ones. The typed request bodies go through [`crate::adapters`].
#![allow(deprecated)]

use std::path::Path;

use axum::Router;
use axum::http::HeaderMap;
use millrace_checkpoint::Special;
use millrace_core::cluster::Policy;
use millrace_core::ids::TokenId;
use millrace_core::sampling::Sampling;
use serde::Deserialize;
use tokio::net::TcpListener;

use crate::adapters::{self, Api};
use crate::auth::{Caller, authenticate_with};
use crate::error::ApiError;
use crate::fields::Object;
use crate::generation::Generation;
use crate::key_file::KeyFile;
use crate::listen::serve_as;
use crate::request::Rules;
use crate::server::Server;

/// The tenant that a request's headers name.
///
/// # Errors
/// 401: an unknown key, or none where one is needed.
pub fn authenticate(policy: &Policy, headers: &HeaderMap) -> Result<Caller, ApiError> {
    authenticate_with(policy, None, headers)
}

/// As [`serve_as`], over plain HTTP and without a shutdown delay.
pub async fn serve(listener: TcpListener, router: Router, stop: impl Future<Output = ()>) {
    serve_as(Server::default(), listener, router, stop).await;
}

impl KeyFile {
    /// [`Self::load_as`] for `--api-key-file`.
    ///
    /// # Errors
    /// As [`Self::load_as`].
    pub async fn load(path: &Path) -> anyhow::Result<Self> {
        Self::load_as("--api-key-file", path).await
    }
}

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
