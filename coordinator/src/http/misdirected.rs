//! Answers a path that is not served with the remedy, for a client that is set up wrongly.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millrace_api::adapters::Api;

use super::error::ApiError;

/// The routes under `/v1` that clients build from their base URL.
const VERSIONED: [&str; 9] = [
    "/batches",
    "/chat/completions",
    "/completions",
    "/conversations",
    "/embeddings",
    "/files",
    "/messages",
    "/models",
    "/responses",
];

pub(super) async fn unknown_url(request: Request) -> Response {
    let path = request.uri().path();
    let remedy = remedy(path).map(|remedy| format!("; {remedy}")).unwrap_or_default();
    let message = format!("Unknown request URL: {} {path}{remedy}", request.method());
    // An Anthropic client reads the error only in its own format.
    let meant = path.strip_prefix("/v1").filter(|rest| rest.starts_with("/v1/")).unwrap_or(path);
    Api::of_path(meant).error_response(ApiError::new(StatusCode::NOT_FOUND, "unknown_url", message))
}

fn remedy(path: &str) -> Option<String> {
    let is_versioned = |rest: &str| VERSIONED.iter().any(|route| rest.strip_prefix(route).is_some_and(is_path_end));
    if is_versioned(path) {
        return Some(format!("use /v1{path}: the client's base URL must end in /v1"));
    }
    if let Some(rest) = path.strip_prefix("/v1/v1").filter(|rest| is_versioned(rest)) {
        return Some(format!("use /v1{rest}: this client adds /v1 itself, so its base URL must not end in /v1"));
    }

    match path.strip_prefix("/v1").unwrap_or(path) {
        "/infill" => Some("this is llama.cpp's route: use /v1/completions with `prompt` and `suffix`".into()),
        "/api/tags" | "/api/chat" | "/api/generate" | "/api/embed" | "/api/embeddings" | "/api/show" | "/api/version"
        | "/api/ps" => Some("this is Ollama's API: choose the client's OpenAI provider, with a base URL that ends in /v1".into()),
        _ => None,
    }
}

fn is_path_end(rest: &str) -> bool {
    rest.is_empty() || rest.starts_with('/')
}

#[cfg(test)]
mod tests {
    use super::remedy;

    #[test]
    fn a_wrong_base_url_gets_the_right_path() {
        let said = |path: &str| remedy(path).unwrap_or_default();
        assert!(said("/chat/completions").starts_with("use /v1/chat/completions: "));
        assert!(said("/models/org/name").starts_with("use /v1/models/org/name: "));
        assert!(said("/v1/v1/messages/count_tokens").starts_with("use /v1/messages/count_tokens: "));
        assert!(["/api/tags", "/api/chat", "/v1/api/tags"].iter().all(|path| said(path).contains("Ollama")));
        assert!(said("/infill").contains("suffix"));
        assert_eq!(["/modelsx", "/v1/nothing", "/v1/v1/nothing", "/"].map(remedy), [const { None }; 4]);
    }
}
