//! Turns a line of a batch into a request. A bad line becomes an error row.

use std::collections::HashMap;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use ring::digest::{SHA256, digest};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_128;

use super::{Row, prefix};
use crate::fields::Object;

/// The routes that a line may name, each with or without its version.
const ROUTES: [&str; 7] = ["chat/completions", "completions", "responses", "messages", "embeddings", "score", "rerank"];
const FIELDS: [&str; 4] = ["custom_id", "method", "url", "body"];

pub struct Request {
    /// The id of its row: a hash of the request, by which a later run knows that the row answers it.
    pub id: String,
    pub custom_id: Value,
    pub line: usize,
    /// Its path below `/v1/`.
    pub route: &'static str,
    pub body: Bytes,
    /// In the order of this key, requests with a common prefix are neighbors.
    pub prefix: Vec<u16>,
}

/// Checks the lines of one batch.
#[derive(Default)]
pub struct Checker {
    /// Replaces the model of each request.
    model: Option<String>,
    /// The route of a job. Its lines have no other, and no unknown field, since nobody would read a warning.
    endpoint: Option<&'static str>,
    /// The line of each `custom_id`, by its hash.
    first_lines: HashMap<u128, usize>,
}

/// The fields of a line that have no effect.
pub fn unknown_fields(fields: &Object) -> impl Iterator<Item = &String> {
    fields.keys().filter(|name| !FIELDS.contains(&name.as_str()))
}

impl Checker {
    #[must_use]
    pub fn with_model(model: Option<String>) -> Self {
        Self { model, ..Self::default() }
    }

    #[must_use]
    pub fn for_endpoint(endpoint: &'static str) -> Self {
        Self { endpoint: Some(endpoint), ..Self::default() }
    }

    /// # Errors
    /// The row that says why the line is no request.
    pub fn check(&mut self, line: usize, fields: Object) -> Result<Request, Box<Row>> {
        let refuse = |custom_id, cause| Row::bad_line(line, custom_id, format!("line {line}: {cause}"));
        let custom_id = self.claim_id(line, &fields).map_err(|cause| refuse(Value::Null, cause))?;
        self.request(line, &custom_id, fields).map_err(|cause| refuse(custom_id, cause))
    }

    fn claim_id(&mut self, line: usize, fields: &Object) -> Result<Value, String> {
        let custom_id = fields.get("custom_id").filter(|id| id.is_string() || id.is_i64() || id.is_u64());
        let custom_id = custom_id.ok_or("`custom_id` is required, and must be a string or an integer")?;
        match *self.first_lines.entry(xxh3_128(custom_id.to_string().as_bytes())).or_insert(line) {
            first if first == line => Ok(custom_id.clone()),
            first => Err(format!("the custom_id {custom_id} is already on line {first}")),
        }
    }

    fn request(&self, line: usize, custom_id: &Value, mut fields: Object) -> Result<Request, String> {
        let is_post = |method: &Value| method.is_null() || method.as_str().is_some_and(|name| name.eq_ignore_ascii_case("POST"));
        if !fields.get("method").is_none_or(is_post) {
            return Err("`method` must be POST".into());
        }
        let route = route(fields.get("url").and_then(Value::as_str).unwrap_or_default()).map_err(|rule| format!("`url` {rule}"))?;
        if let Some(endpoint) = self.endpoint {
            if route != endpoint {
                return Err(format!("`url` must be the batch's endpoint, /v1/{endpoint}"));
            }
            if let Some(name) = unknown_fields(&fields).next() {
                return Err(format!("`{name:.40}` is outside `body`"));
            }
        }
        let mut body = fields.remove("body").filter(Value::is_object).ok_or("`body` is required, and must be an object")?;
        if body["stream"] == true {
            return Err("`stream` is not supported in a batch".into());
        }

        if let Some(model) = &self.model {
            body["model"] = model.as_str().into();
        }
        if body["service_tier"].is_null() || body["service_tier"] == "auto" {
            body["service_tier"] = "flex".into();
        }
        let (prefix, body) = (prefix::key(&body), body.to_string());
        let hash = digest(&SHA256, format!("{custom_id} {route} {body}").as_bytes());
        let id = format!("batch_req_{}", HEXLOWER.encode(&hash.as_ref()[..16]));
        Ok(Request { id, custom_id: custom_id.clone(), line, route, body: body.into(), prefix })
    }
}

/// The path below `/v1/`. The error says what a URL must be.
pub(super) fn route(url: &str) -> Result<&'static str, String> {
    let path = url.trim().trim_matches('/');
    let path = if path == "v2/rerank" { "rerank" } else { path.strip_prefix("v1/").unwrap_or(path) };
    ROUTES.into_iter().find(|route| *route == path).ok_or_else(|| format!("must be one of /v1/{}", ROUTES.join(", /v1/")))
}
