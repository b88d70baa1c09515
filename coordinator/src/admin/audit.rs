//! One log line for each change through the admin API: who asked for what, and the result. It has no key and no prompt.

use serde_json::{Map, Value};

use super::Query;
use super::cache::CacheQuery;
use super::config::ConfigQuery;
use super::lora::LoraQuery;
use super::members::MembersOp;
use super::snapshot::SnapshotQuery;
use super::tenants::TenantQuery;

/// The fields of a query that hold a prompt.
const PROMPT_FIELDS: [&str; 3] = ["tokens", "text", "messages"];
/// The digits of a key's digest that `millctl tenants keys` shows too.
const DIGEST_DIGITS: usize = 8;
const DETAILS_CHARS_MAX: usize = 2048;

impl Query {
    /// Whether it changes the cluster. A snapshot counts too, because it has the tenants' secrets.
    pub(super) fn is_audited(&self) -> bool {
        match self {
            Self::SetState { .. } | Self::Forget { .. } | Self::Revoke { .. } | Self::Unrevoke { .. } => true,
            Self::SwitchWeights(_) | Self::LiftQuarantine { .. } => true,
            Self::Members { op, .. } => !matches!(op, MembersOp::DryRun { .. }),
            Self::Tenants(TenantQuery::Responses { unused_for_s, .. }) => unused_for_s.is_some(),
            Self::Tenants(query) => !matches!(query, TenantQuery::List | TenantQuery::Show { .. } | TenantQuery::Keys { .. }),
            Self::Lora(query) => !matches!(query, LoraQuery::List { .. }),
            Self::Config(query) => matches!(query, ConfigQuery::Set { dry_run: false, .. }),
            Self::Cache(CacheQuery::Evict { dry_run, .. }) => !dry_run,
            Self::Cache(query) => matches!(query, CacheQuery::Pin { .. } | CacheQuery::Unpin { .. }),
            Self::Snapshot(query) => matches!(query, SnapshotQuery::Open),

            // No wildcard, so that a new query has to take a side.
            Self::Status | Self::Member | Self::MembersList | Self::Revoked | Self::AcceptsModel { .. } => false,
            Self::CacheLookup(_) | Self::CacheLookupRequest(_) | Self::CacheReport(_) | Self::CacheReuses(_) => false,
            Self::CacheStat { .. } | Self::Trace(_) | Self::PromptHistory { .. } | Self::Prompts { .. } | Self::Prompt { .. } => {
                false
            }
            Self::RouteExplain(_) | Self::RouteExplainRequest(_) | Self::RouteDecisions(_) | Self::Requests(_) => false,
            Self::Quarantine { .. } | Self::Probe(_) | Self::Probed(_) => false,
            Self::Usage(_) | Self::ReportUsage | Self::LimitsSpent(_) => false,
        }
    }
}

/// Logs the result of a change. `query` is its JSON, with the fields `q` and perhaps `op`.
pub(crate) fn log<T>(by: &str, query: Value, result: &Result<T, String>) {
    let (change, details) = describe(query);
    let result = result.as_ref().map_or_else(String::as_str, |_| "ok");
    tracing::info!(target: "coordinator::audit", by, change, details, result, "admin change");
}

fn describe(query: Value) -> (String, String) {
    let mut fields = if let Value::Object(fields) = query { fields } else { Map::new() };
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
    use serde_json::json;

    use super::*;

    #[test]
    fn a_line_has_no_prompt_and_no_whole_digest() {
        let pin = json!({"q": "cache", "op": "pin", "text": "a secret", "label": null});
        assert_eq!(describe(pin), ("cache pin".into(), r#"{"text":"(omitted)"}"#.into()));
        let key = json!({"q": "tenants", "op": "rotate_key", "api_key": "ab".repeat(32)});
        assert_eq!(describe(key).1, r#"{"api_key":"abababab"}"#);
    }
}
