//! The live page at `/ui`: embedded files, and the JSON that the page polls. It changes nothing; its chat box uses the public API.

mod access;
mod markdown;

use std::sync::Arc;

use axum::extract::{Path, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use millrace_admin::batches::BatchesQuery;
use millrace_admin::report::ReportQuery;
use millrace_admin::requests::{RequestList, RequestsQuery};
use millrace_admin::usage::UsageQuery;
use millrace_admin::{Error, ErrorKind};
use millrace_api::error::ApiError;
use millrace_api::key_file::KeyFile;
use millrace_api::listen::Peer;
use millrace_telemetry::trace::unix_ms;
use serde::Serialize;
use serde_json::{Value, json};

use self::access::{Keys, Viewer};
use crate::admin::Admin;
use crate::state::SharedCluster;
use crate::tenant::TenantId;

/// Requests that the page lists.
const REQUESTS_SHOWN: usize = 200;
const BATCHES_SHOWN: usize = 6;
/// No inline script runs, so text that reached the page as markup would still do nothing.
const CONTENT_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; base-uri 'none'; frame-ancestors 'none'";

const MEMBER_FIELDS: &[&str] = &["name", "role", "reachable", "term"];
const NODE_FIELDS: &[&str] = &[
    "name",
    "kind",
    "role",
    "role_pinned",
    "role_changed_ms",
    "state",
    "usable",
    "serves",
    "blocks",
    "running",
    "waiting",
    "queued_tokens",
    "tiers",
    "ranks",
    "data_parallel",
    "zone",
];
const SCRIPTS: &[(&str, &str)] = &[
    ("page.js", include_str!("ui/page.js")),
    ("common.js", include_str!("ui/common.js")),
    ("charts.js", include_str!("ui/charts.js")),
    ("cache.js", include_str!("ui/cache.js")),
    ("cluster.js", include_str!("ui/cluster.js")),
    ("sessions.js", include_str!("ui/sessions.js")),
    ("batches.js", include_str!("ui/batches.js")),
    ("usage.js", include_str!("ui/usage.js")),
    ("requests.js", include_str!("ui/requests.js")),
    ("waterfall.js", include_str!("ui/waterfall.js")),
    ("period.js", include_str!("ui/period.js")),
    ("attachments.js", include_str!("ui/attachments.js")),
    ("chat.js", include_str!("ui/chat.js")),
    ("markdown.js", include_str!("ui/markdown.js")),
];

#[derive(Clone)]
pub(crate) struct Ui {
    pub(crate) admin: Arc<Admin>,
    pub(crate) cluster: SharedCluster,
    pub(crate) admin_keys: Option<KeyFile>,
    pub(crate) api_keys: Option<KeyFile>,
}

impl Ui {
    pub(crate) fn router(self) -> Router {
        let script = |router: Router<Self>, &(name, text): &(&str, &'static str)| {
            router.route(&format!("/ui/{name}"), get(async move || typed("text/javascript; charset=utf-8", text)))
        };
        SCRIPTS
            .iter()
            .fold(Router::new(), script)
            .route("/ui", get(page))
            .route("/ui/", get(page))
            .route("/ui/page.css", get(async || typed("text/css; charset=utf-8", include_str!("ui/page.css"))))
            .route("/ui/state", get(state))
            .route("/ui/history", get(history))
            .route("/ui/period", get(period))
            .route("/ui/markdown", post(markdown::parse))
            .route("/ui/cache", get(cache))
            .route("/ui/batches", get(batches))
            .route("/ui/usage", get(usage_by_day))
            .route("/ui/requests/{id}", get(request))
            .with_state(self)
    }

    /// A tenant is told of gaps, but not how many records of all tenants they have.
    async fn requests(&self, which: &RequestsQuery) -> Result<RequestList, ApiError> {
        let mut list = self.admin.requests(which).await.map_err(refusal)?;
        for gap in list.gaps.iter_mut().filter(|_| which.tenant.is_some()) {
            gap.records = None;
        }
        Ok(list)
    }

    fn viewer(&self, request: Request) -> Result<Viewer, ApiError> {
        let keys = Keys { admin: self.admin_keys.as_ref(), api: self.api_keys.as_ref() };
        let peer = request.extensions().get::<Peer>().map(|peer| peer.ip());
        access::viewer(self.cluster.read().policy(), keys, peer, request.headers())
    }
}

/// The page has no data of its own. It is the body of a refusal too, so that it can ask for a key.
async fn page(State(ui): State<Ui>, request: Request) -> Response {
    let status = ui.viewer(request).map_or_else(|error| error.status, |_| StatusCode::OK);
    (status, typed("text/html; charset=utf-8", include_str!("ui/page.html"))).into_response()
}

async fn state(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let tenant = ui.viewer(request)?.tenant();
    let which = RequestsQuery { tenant: tenant.clone(), limit: Some(REQUESTS_SHOWN), recent: true, ..RequestsQuery::default() };
    let (status, requests) = tokio::join!(ui.admin.status(), ui.admin.requests(&which));
    let adapters = ui.admin.list_adapters(tenant.as_deref()).unwrap_or_default().adapters;
    let requests = requests.map_err(refusal)?;
    let member_fields = [MEMBER_FIELDS, if tenant.is_none() { &["traffic"] } else { &[] }].concat();
    let state = json!({
        "now_ms": unix_ms(std::time::Instant::now()),
        "tenant": tenant,
        "cluster": status.cluster,
        "quorum": status.quorum,
        "leader": status.leader,
        "models": pick(&status.models, &["name", "takes_images", "is_pooling"]),
        "adapters": pick(&adapters, &["name", "model", "tenant"]),
        "members": pick(&status.members, &member_fields),
        "nodes": pick(&status.nodes, NODE_FIELDS),
        "zone_links": pick(&status.zone_links, &["from", "to", "bytes_per_s", "rtt_us", "state"]),
        // The working set would reveal the usage of other tenants.
        "sessions": if tenant.is_none() { Some(&status.sessions) } else { None },
        "requests": requests.requests,
    });
    Ok(typed("application/json", Json(state)))
}

async fn history(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let tenant = ui.viewer(request)?.tenant();
    let which = RequestsQuery { tenant, limit: Some(0), history: true, recent: true, ..RequestsQuery::default() };
    let answer = ui.admin.requests(&which).await.map_err(refusal)?;
    Ok(typed("application/json", Json(json!({"now_ms": unix_ms(std::time::Instant::now()), "history": answer.history}))))
}

/// The charts and the newest requests of any period, from the gateways' disks.
async fn period(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let (Some(since_ms), Some(until_ms)) = (parameter(&request, "since_ms")?, parameter(&request, "until_ms")?) else {
        return Err(ApiError::invalid(None, "since_ms and until_ms are required"));
    };
    let troubled = parameter(&request, "troubled")?.is_some_and(|value| value != 0);
    let which = RequestsQuery {
        tenant: ui.viewer(request)?.tenant(),
        since_ms: Some(since_ms),
        until_ms: Some(until_ms),
        limit: Some(REQUESTS_SHOWN),
        troubled,
        history: true,
        ..RequestsQuery::default()
    };

    let mut answer = json!(ui.requests(&which).await?);
    answer["bucket_ms"] = crate::journal::bucket_ms(until_ms.saturating_sub(since_ms)).into();
    answer["limit"] = REQUESTS_SHOWN.into();
    Ok(typed("application/json", Json(answer)))
}

async fn cache(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let period_ms = parameter(&request, "period_s")?.map(|seconds| seconds.saturating_mul(1000));
    let which = ReportQuery { tenant: ui.viewer(request)?.tenant(), period_ms, ..ReportQuery::default() };
    Ok(typed("application/json", Json(ui.admin.cache_report(&which).await.map_err(refusal)?)))
}

async fn batches(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let which = BatchesQuery { tenant: ui.viewer(request)?.tenant(), limit: BATCHES_SHOWN };
    Ok(typed("application/json", Json(ui.admin.batches(&which).await.unwrap_or_default())))
}

async fn usage_by_day(State(ui): State<Ui>, request: Request) -> Result<Response, ApiError> {
    let by = ["day", "tenant"].map(String::from).into();
    let reader = ui.viewer(request)?.tenant().map(|tenant| TenantId::named(ui.cluster.read().policy(), &tenant));
    let which = UsageQuery { by, ..UsageQuery::default() };
    Ok(typed("application/json", Json(ui.admin.usage_rows(&which, reader.as_ref()).map_err(refusal)?)))
}

async fn request(State(ui): State<Ui>, Path(id): Path<String>, request: Request) -> Result<Response, ApiError> {
    let recent = parameter(&request, "recent")?.is_some_and(|value| value != 0);
    let which = RequestsQuery { tenant: ui.viewer(request)?.tenant(), id: Some(id), recent, ..RequestsQuery::default() };
    Ok(typed("application/json", Json(ui.requests(&which).await?)))
}

/// A number in the query of a URL.
fn parameter(request: &Request, name: &'static str) -> Result<Option<u64>, ApiError> {
    let mut pairs = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
    let value = pairs.find(|(key, _)| key == name).map(|(_, value)| value.parse());
    value.transpose().map_err(|_| ApiError::invalid(name, format!("{name} must be a whole number")))
}

fn refusal(error: Error) -> ApiError {
    match error.kind {
        ErrorKind::NotFound => ApiError::new(StatusCode::NOT_FOUND, "request_not_found", format!("unknown {}", error.message)),
        ErrorKind::Usage => ApiError::invalid(None, error.message),
        _ => ApiError::invalid(None, error.to_string()),
    }
}

fn typed(content_type: &'static str, body: impl IntoResponse) -> Response {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CONTENT_SECURITY_POLICY, CONTENT_POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, body).into_response()
}

/// A list of objects with only these fields.
fn pick(objects: &impl Serialize, fields: &[&str]) -> Vec<Value> {
    let objects = serde_json::to_value(objects).unwrap_or_default();
    let of = |object: &Value| fields.iter().map(|field| (*field, object[field].clone())).collect();
    objects.as_array().into_iter().flatten().map(of).collect()
}
