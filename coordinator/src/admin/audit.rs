//! One log line for each change through the admin API: who asked for what, and the result. It has no key and no prompt.

use millrace_admin::adapters::AdapterRequest;
use millrace_admin::cache::CacheRequest;
use millrace_admin::config::ConfigRequest;
use millrace_admin::members::MembersOp;
use millrace_admin::models::ModelsRequest;
use millrace_admin::snapshot::SnapshotRequest;
use millrace_admin::tenants::TenantRequest;
use millrace_admin::{Error, Request};
use serde_json::{Map, Value};

/// The fields of a query that hold a prompt.
const PROMPT_FIELDS: [&str; 3] = ["tokens", "text", "messages"];
/// The digits of a key's digest that `millctl tenants keys` shows too.
const DIGEST_DIGITS: usize = 8;
const DETAILS_CHARS_MAX: usize = 2048;

/// Whether a request changes the cluster. A snapshot counts too, because it has the tenants' secrets.
pub(super) fn is_audited(request: &Request) -> bool {
    match request {
        Request::SetState { .. } | Request::Forget { .. } | Request::Revoke { .. } | Request::Unrevoke { .. } => true,
        Request::SwitchWeights { .. } | Request::LiftQuarantine { .. } => true,
        Request::Members { op, .. } => !matches!(op, MembersOp::DryRun { .. }),
        Request::Tenants(TenantRequest::Responses { unused_for_s, .. }) => unused_for_s.is_some(),
        Request::Tenants(op) => !matches!(op, TenantRequest::List | TenantRequest::Show { .. } | TenantRequest::Keys { .. }),
        Request::Models(op) => matches!(op, ModelsRequest::Add(_) | ModelsRequest::Remove { dry_run: false, .. }),
        Request::Lora(op) => !matches!(op, AdapterRequest::List { .. }),
        Request::Config(op) => matches!(op, ConfigRequest::Set { dry_run: false, .. }),
        Request::Cache(CacheRequest::Evict { dry_run, .. }) => !dry_run,
        Request::Cache(op) => matches!(op, CacheRequest::Pin { .. } | CacheRequest::Unpin { .. }),
        Request::Snapshot(op) => matches!(op, SnapshotRequest::Open),

        // No wildcard, so that a new request has to take a side.
        Request::Status | Request::Member | Request::MembersList | Request::Revoked => false,
        Request::CacheLookup(_) | Request::CacheLookupRequest(_) | Request::CacheReport(_) | Request::CacheStat { .. } => false,
        Request::RouteExplain(_) | Request::RouteExplainRequest(_) | Request::RouteDecisions(_) | Request::Requests(_) => false,
        Request::Trace(_) | Request::Probe(_) | Request::Probed(_) | Request::Usage(_) | Request::Batches(_) => false,
    }
}

/// Logs a change, with its error if it has failed.
pub(crate) fn log(by: &str, request: &Request, error: Option<&Error>) {
    let (change, details) = describe(request);
    let result = error.map_or_else(|| "ok".to_owned(), Error::to_string);
    tracing::info!(target: "coordinator::audit", by, change, details, result, "admin change");
}

/// The request's name, and its fields as JSON.
fn describe(request: &Request) -> (String, String) {
    let mut fields = serde_json::from_str::<Map<String, Value>>(&request.encode(false)).unwrap_or_default();
    let words = Vec::from_iter(["q", "op"].iter().filter_map(|name| Some(fields.remove(*name)?.as_str()?.to_owned())));

    fields.retain(|_, value| !value.is_null());
    for (name, value) in &mut fields {
        if PROMPT_FIELDS.contains(&name.as_str()) {
            *value = "(omitted)".into();
        } else if name == "api_key" {
            *value = String::from_iter(value.as_str().unwrap_or_default().chars().take(DIGEST_DIGITS)).into();
        }
    }
    (words.join(" "), Value::Object(fields).to_string().chars().take(DETAILS_CHARS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use millrace_admin::prompt::Prompt;

    use super::*;

    #[test]
    fn a_line_has_no_prompt_and_no_whole_digest() {
        let prompt = Prompt { text: Some("a secret".into()), ..Prompt::default() };
        let pin = Request::Cache(CacheRequest::Pin { prompt, label: None, ttl_s: None });
        assert_eq!(describe(&pin), ("cache pin".into(), r#"{"text":"(omitted)"}"#.into()));

        let key = Request::Tenants(TenantRequest::RotateKey { name: "acme".into(), api_key: "ab".repeat(32), keep: false });
        assert!(describe(&key).1.contains(r#""api_key":"abababab""#));
    }
}
