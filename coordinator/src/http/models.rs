//! Model selection in the API: `/v1/models`, a request's `model`, and the fingerprint that a resumed stream requires.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use data_encoding::HEXLOWER_PERMISSIVE;
use millrace_control::models::{Models, Served};
use millrace_core::identity::Fingerprint;
use serde_json::{Value, json};

use super::Gateway;
use super::error::ApiError;
use super::front::FINGERPRINT_HEADER;

pub(super) async fn list(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    gateway.caller(&headers)?;
    let data: Vec<Value> = gateway.models().iter().map(|served| gateway.model_json(served)).collect();
    let (first, last) = (data.first().map(|model| model["id"].clone()), data.last().map(|model| model["id"].clone()));
    Ok(Json(json!({"object": "list", "data": data, "has_more": false, "first_id": first, "last_id": last})))
}

pub(super) async fn get(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    gateway.caller(&headers)?;
    Ok(Json(gateway.model_json(gateway.served(&id)?)))
}

/// The first model's tokenizer.
pub(super) async fn tokenizer(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    gateway.caller(&headers)?;
    millrace_api::adapters::tokenizer_info(&gateway.checkpoints[gateway.models().first().name()]).map(Json)
}

/// The value of [`FINGERPRINT_HEADER`] in a request.
pub(super) fn required_fingerprint(headers: &HeaderMap) -> Result<Option<Fingerprint>, ApiError> {
    let Some(value) = headers.get(FINGERPRINT_HEADER) else { return Ok(None) };
    let bytes = HEXLOWER_PERMISSIVE.decode(value.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    let wrong = || ApiError::invalid(FINGERPRINT_HEADER, format!("{FINGERPRINT_HEADER} must be 64 hexadecimal digits"));
    Ok(Some(Fingerprint(bytes.ok_or_else(wrong)?)))
}

impl Gateway {
    pub(super) fn models(&self) -> &Models {
        &self.app.dispatcher.gateway().models
    }

    pub(super) fn served(&self, name: &str) -> Result<&Arc<Served>, ApiError> {
        self.models().named(name).ok_or_else(|| ApiError::no_model(name, &self.models().names().join("`, `")))
    }

    fn model_json(&self, served: &Served) -> Value {
        json!({
            "id": served.name(), "object": "model", "created": 0, "owned_by": "millrace",
            "max_model_len": self.checkpoints[served.name()].config.max_positions,
            // Anthropic's clients read these.
            "type": "model", "display_name": served.name(), "created_at": "1970-01-01T00:00:00Z", "lifecycle": "active",
        })
    }
}
