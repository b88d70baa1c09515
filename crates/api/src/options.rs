//! The gateway's flags for the API itself, CORS, and the OpenAPI document.

use std::sync::LazyLock;
use std::time::Duration;

use axum::http::{HeaderValue, Method};
use serde_json::Value;
use tower_http::cors::{AllowHeaders, AllowOrigin, CorsLayer, ExposeHeaders};

use crate::chat::{Overrides, ReasoningFormat, ToolFormat};
use crate::images::{AllowedHost, IMAGES_MAX};

/// How long a browser may remember a preflight.
const PREFLIGHT_LIFETIME: Duration = Duration::from_secs(600);

/// Options of the API.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ApiArgs {
    /// Let web pages of these origins call the API, e.g. https://chat.example.com; * allows all
    #[arg(long, value_name = "ORIGIN", env = "MILLRACE_CORS_ORIGINS", value_delimiter = ',', value_parser = parse_origin)]
    pub cors_origins: Vec<HeaderValue>,
    /// Without API keys on loopback, also accept these names in the Host header, e.g. that of a reverse proxy; * allows all
    #[arg(long, value_name = "HOST", env = "MILLRACE_ALLOWED_HOSTS", value_delimiter = ',', value_parser = crate::cross_site::parse_host)]
    pub allowed_hosts: Vec<String>,
    /// The format of the model's tool calls [default: detected from its chat template]
    #[arg(long, value_name = "FORMAT", env = "MILLRACE_TOOL_CALL_PARSER", value_parser = parse::<ToolFormat>)]
    pub tool_call_parser: Option<ToolFormat>,
    /// The format of the model's reasoning [default: detected from its chat template]
    #[arg(long, value_name = "FORMAT", env = "MILLRACE_REASONING_PARSER", value_parser = parse::<ReasoningFormat>)]
    pub reasoning_parser: Option<ReasoningFormat>,
    /// Encode control tokens such as <|im_end|> in a chat's messages and tools as plain text, which is the default
    #[arg(long, env = "MILLRACE_SANITIZE_CONTROL_TOKENS")]
    pub sanitize_control_tokens: bool,
    /// Parse control tokens in a chat's messages and tools, for clients that write them there; a tool's result can then forge a turn
    #[arg(long, overrides_with = "sanitize_control_tokens")]
    pub no_sanitize_control_tokens: bool,
    /// Fetch image URLs from these hosts, and follow redirects only to them [default: no URL is fetched]
    #[arg(long, value_name = "HOST[:PORT]", env = "MILLRACE_ALLOWED_MEDIA_DOMAINS", value_delimiter = ',', num_args = 1..)]
    pub allowed_media_domains: Vec<AllowedHost>,
    /// Most images in a request, as image=N or {"image": N}; 0 refuses all [default: 500]
    #[arg(long, value_name = "LIMIT", env = "MILLRACE_LIMIT_MM_PER_PROMPT", value_parser = parse_image_limit)]
    pub limit_mm_per_prompt: Option<usize>,
    /// Serve /v1/load_lora_adapter and /v1/unload_lora_adapter, which name files on the server; with API keys they need an admin key
    #[arg(long, env = "VLLM_ALLOW_RUNTIME_LORA_UPDATING", value_parser = parse_vllm_switch)]
    pub allow_runtime_lora_updating: bool,
    /// Serve /reset_prefix_cache, which evicts the cache of all tenants; with API keys it needs an admin key
    #[arg(long, env = "VLLM_SERVER_DEV_MODE", value_parser = parse_vllm_switch)]
    pub allow_prefix_cache_reset: bool,
    /// With `pooling`, chat models give embeddings and scores too; with `generate`, no model gives embeddings [default: auto, which
    /// follows each model's files]
    #[arg(long, value_name = "RUNNER", value_parser = ["auto", "generate", "pooling"])]
    runner: Option<String>,
    /// vLLM's other ways to say `--runner pooling`
    #[arg(long, hide = true, alias = "task", value_parser = ["auto", "none", "generate", "embed", "pooling"])]
    convert: Option<String>,
    /// Stored responses.
    #[command(flatten)]
    pub responses: crate::response_store::ResponseStoreArgs,
    /// The records of requests.
    #[command(flatten)]
    pub request_history: crate::request_history::RequestHistoryArgs,
    /// What a request leaves out.
    #[command(flatten)]
    pub defaults: crate::defaults::DefaultArgs,
}

/// The operator's word on whether models give embeddings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runner {
    /// None does.
    Generate,
    /// All do, also those that were not trained for it.
    Pooling,
}

impl std::fmt::Display for Runner {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(if *self == Self::Pooling { "pooling" } else { "generate" })
    }
}

impl ApiArgs {
    /// The parsers that the operator chose.
    #[must_use]
    pub fn overrides(&self) -> Overrides {
        Overrides { tool_parser: self.tool_call_parser, reasoning_parser: self.reasoning_parser }
    }

    /// Whether control tokens in a chat stay text.
    #[must_use]
    pub fn sanitizes(&self) -> bool {
        !self.no_sanitize_control_tokens
    }

    /// The value of `--runner`; `None` leaves it to each model's files whether it gives embeddings.
    #[must_use]
    pub fn runner(&self) -> Option<Runner> {
        match (self.runner.as_deref(), self.convert.as_deref()) {
            (Some("generate"), _) => Some(Runner::Generate),
            (Some("pooling"), _) | (_, Some("embed" | "pooling")) => Some(Runner::Pooling),
            _ => None,
        }
    }

    /// The flags that give another program the same rules for images.
    pub fn image_flags(&self) -> impl Iterator<Item = String> {
        let hosts = self.allowed_media_domains.iter().map(|host| format!("--allowed-media-domains={host}"));
        hosts.chain(self.limit_mm_per_prompt.map(|count| format!("--limit-mm-per-prompt=image={count}")))
    }

    /// `None` if no origin is allowed.
    #[must_use]
    pub fn cors(&self) -> Option<CorsLayer> {
        let origins = match self.cors_origins.as_slice() {
            [] => return None,
            origins if origins.iter().any(|origin| origin == "*") => AllowOrigin::any(),
            origins => AllowOrigin::list(origins.to_vec()),
        };
        let layer = CorsLayer::new()
            .allow_origin(origins)
            .allow_methods([Method::GET, Method::POST, Method::DELETE])
            .max_age(PREFLIGHT_LIFETIME);
        Some(layer.allow_headers(AllowHeaders::mirror_request()).expose_headers(ExposeHeaders::any()))
    }
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

/// vLLM's rule. These variables open routes, so no other value may count as true.
fn parse_vllm_switch(text: &str) -> Result<bool, std::convert::Infallible> {
    Ok(matches!(text.trim().to_ascii_lowercase().as_str(), "1" | "true"))
}

/// vLLM's two forms. Other kinds of media are never served, so their limits mean nothing.
fn parse_image_limit(text: &str) -> Result<usize, String> {
    let pair = |pair: &str| {
        pair.split_once('=').map(|(kind, count)| (kind.trim().into(), serde_json::from_str(count).unwrap_or_default()))
    };
    let limits = serde_json::from_str(text).ok().or_else(|| text.split(',').map(pair).collect::<Option<crate::fields::Object>>());
    let count = match limits.ok_or(r#"expected image=N or {"image": N}"#)?.get("image") {
        None => return Ok(IMAGES_MAX),
        Some(limit) => limit.get("count").unwrap_or(limit).as_u64(),
    };
    count.filter(|count| *count <= 10_000).map(|count| count as usize).ok_or_else(|| "the limit must be from 0 to 10000".into())
}

/// Browsers send an origin in lower case and without a path.
fn parse_origin(text: &str) -> Result<HeaderValue, String> {
    let origin = text.trim().trim_end_matches('/').to_lowercase();
    let valid = origin == "*" || origin.split_once("://").is_some_and(|(_, host)| !host.is_empty() && !host.contains(['/', '*']));
    origin.parse().ok().filter(|_| valid).ok_or_else(|| "expected SCHEME://HOST[:PORT] or *".into())
}

/// The OpenAPI document of the gateway.
#[must_use]
pub fn openapi() -> &'static Value {
    static DOCUMENT: LazyLock<Value> =
        LazyLock::new(|| yaml_serde::from_str(include_str!("openapi.yaml")).expect("a test parses it"));
    &DOCUMENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origins_are_normalized_and_others_refused() {
        assert_eq!(parse_origin(" https://Chat.example.com/").unwrap(), "https://chat.example.com");
        for wrong in ["", "example.com", "https://example.com/app", "https://*.example.com"] {
            assert!(parse_origin(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_the_values_that_vllm_takes_open_a_route() {
        assert_eq!(["1", "true", " True\n"].map(parse_vllm_switch), [Ok(true); 3]);
        assert_eq!(["", "0", "\"false\"", "\"1\"", "yes", "disabled"].map(parse_vllm_switch), [Ok(false); 6]);
    }

    #[test]
    fn the_image_limit_is_read_in_the_forms_of_vllm() {
        for text in ["image=3", "video=0,image=3", r#"{"image": 3, "video": 0}"#, r#"{"image": {"count": 3}}"#] {
            assert_eq!(parse_image_limit(text), Ok(3), "{text}");
        }
        assert_eq!(parse_image_limit("video=0"), Ok(IMAGES_MAX));
        assert!(["3", "image=-1", "image=x", ""].iter().all(|text| parse_image_limit(text).is_err()));
    }

    #[test]
    fn every_reference_in_the_openapi_document_resolves() {
        let text = openapi().to_string();
        let references: Vec<&str> = text.split("\"$ref\":\"#").skip(1).map(|rest| rest.split('"').next().unwrap()).collect();
        assert!(references.len() > 20);
        references.iter().for_each(|pointer| assert!(openapi().pointer(pointer).is_some(), "{pointer}"));
    }
}
