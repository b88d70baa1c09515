//! vLLM's `/reset_prefix_cache`, which its benchmarks call between the runs of a sweep.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri};
use millrace_admin::Request;
use millrace_admin::cache::CacheRequest;
use millrace_admin::prompt::Prompt;
use millrace_control::types::SubmitError;
use millrace_types::message::Evict;
use serde_json::{Value, json};

use super::{ApiError, Gateway, unsupported};

/// Acts as `millctl cache evict --all`. As in vLLM, `success` is false while running requests hold blocks.
pub(super) async fn prefix_cache(State(gateway): State<Gateway>, uri: Uri, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    if !gateway.allows_cache_reset {
        let instead = "start the server with --allow-prefix-cache-reset, or use `millctl cache evict --all`";
        return Err(unsupported(StatusCode::NOT_FOUND, "Resetting the prefix cache through the API", instead));
    }
    gateway.check_operator(&headers).await?;

    let mut parameters = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
    let is_true = |value: &str| ["1", "true", "yes", "on"].contains(&value.to_ascii_lowercase().as_str());
    if parameters.any(|(name, value)| name == "reset_running_requests" && is_true(value)) {
        return Err(ApiError::unsupported("reset_running_requests"));
    }

    let admin = gateway.admin.clone();
    let change = async move { admin.evict_on(None, None, Evict::All, false).await };
    let request = Request::Cache(CacheRequest::Evict { prompt: Prompt::default(), all: true, node: None, dry_run: false });
    let evicted = gateway.audited(&headers, request, change).await.map_err(|error| SubmitError::NotReady(error.to_string()))?;
    Ok(Json(json!({"success": evicted.nodes.iter().all(|node| node.kept == Some(0))})))
}
