//! Model selection in the API: `/v1/models`, a request's `model`, and the weights that a resumed stream requires.

use std::sync::Arc;
use std::time::Instant;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use millrace_api::adapters;
use millrace_api::fields::Object;
use millrace_checkpoint::GenerationDefaults;
use millrace_control::models::{Models, Served};
use millrace_control::types::{CACHE_SALT_BYTES_MAX, SubmitError};
use millrace_types::identity::Fingerprint;
use millrace_types::message::{Adapter, AdapterDigest, Options};
use serde_json::{Value, json};

use super::Gateway;
use super::error::ApiError;
use crate::models::ModelFiles;
use millrace_api::auth::Caller;
use millrace_api::front::{ADAPTER_CHANGED, ADAPTER_HEADER, FINGERPRINT_HEADER};

pub(super) async fn list(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    let caller = gateway.caller(&headers)?;
    let mut data = Vec::new();
    for files in gateway.checkpoints.all() {
        data.extend(files.served.listed_names().map(|name| gateway.model_json(&caller, &files, name)));
    }
    for offered in gateway.app.dispatcher.gateway().adapters(&caller.tenant) {
        data.extend(gateway.files(&offered.served).ok().map(|files| gateway.adapter_json(&caller, &files, &offered.adapter)));
    }
    let (first, last) = (data.first().map(|model| model["id"].clone()), data.last().map(|model| model["id"].clone()));
    Ok(Json(json!({"object": "list", "data": data, "has_more": false, "first_id": first, "last_id": last})))
}

pub(super) async fn get(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    let caller = gateway.caller(&headers)?;
    let Target { served, files, adapter, .. } = &gateway.target(&caller, &id)?;
    if let Some(adapter) = adapter {
        return Ok(Json(gateway.adapter_json(&caller, files, adapter)));
    }
    Ok(Json(gateway.model_json(&caller, files, served.listed_names().find(|name| *name == id).unwrap_or(served.name()))))
}

/// The first model's tokenizer.
pub(super) async fn tokenizer(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    gateway.caller(&headers)?;
    adapters::tokenizer_info(&gateway.files(gateway.models().first())?.checkpoint).map(Json)
}

/// The value of [`ADAPTER_HEADER`] in a request.
pub(super) fn required_adapter(headers: &HeaderMap) -> Result<Option<AdapterDigest>, ApiError> {
    Ok(digest(headers, ADAPTER_HEADER)?.map(AdapterDigest))
}

fn digest(headers: &HeaderMap, name: &'static str) -> Result<Option<[u8; 32]>, ApiError> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let bytes = HEXLOWER_PERMISSIVE.decode(value.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.map(Some).ok_or_else(|| ApiError::invalid(name, format!("{name} must be 64 hexadecimal digits")))
}

/// What a request's `model` means.
pub(super) struct Target {
    pub(super) served: Arc<Served>,
    pub(super) files: Arc<ModelFiles>,
    adapter: Option<Adapter>,
    prefix_caching: bool,
}

impl Target {
    /// The `model` of the response.
    pub(super) fn name(&self) -> &str {
        self.adapter.as_ref().map_or(self.served.name(), |adapter| &adapter.name)
    }

    /// The [`ADAPTER_HEADER`] of the response.
    pub(super) fn header(&self) -> Option<[(&'static str, String); 1]> {
        self.adapter.as_ref().map(|adapter| [(ADAPTER_HEADER, HEXLOWER.encode(&adapter.digest.0))])
    }

    /// Gives a request its adapter, and block hashes that it shares only with requests of that adapter.
    /// Without prefix caching it shares them with none, and KV transfer and migration still find its blocks by their hashes.
    pub(super) fn apply(&self, options: &mut Options, cache_salt: &mut Vec<u8>) {
        if !self.prefix_caching && cache_salt.len() <= CACHE_SALT_BYTES_MAX {
            (*cache_salt, options.retain) = (rand::random::<[u8; 16]>().into(), Vec::new());
        }
        // Admission refuses a salt that is too long, which a digest would hide.
        if let Some(adapter) = self.adapter.as_ref().filter(|_| cache_salt.len() <= CACHE_SALT_BYTES_MAX) {
            (options.adapter, *cache_salt) = (Some(adapter.clone()), adapter.salt(cache_salt));
        }
    }
}

impl Gateway {
    pub(super) fn models(&self) -> &Models {
        &self.app.dispatcher.gateway().models
    }

    /// The value of [`FINGERPRINT_HEADER`] in a request. The 16 digits that `millctl` prints stand for a node's whole fingerprint.
    pub(super) fn required_fingerprint(&self, headers: &HeaderMap) -> Result<Option<Fingerprint>, ApiError> {
        let Some(short) = headers.get(FINGERPRINT_HEADER).filter(|value| value.len() == 16) else {
            return Ok(digest(headers, FINGERPRINT_HEADER)?.map(Fingerprint));
        };
        let start = HEXLOWER_PERMISSIVE.decode(short.as_bytes()).ok();
        let gateway = self.app.dispatcher.gateway();
        let cluster = gateway.cluster.read();
        let loaded = self.models().iter().flat_map(|served| gateway.loaded_weights(&cluster, served));
        let mut fingerprints = loaded.map(|loaded| loaded.model.fingerprint());
        let found = start.and_then(|start| fingerprints.find(|fingerprint| fingerprint.0.starts_with(&start)));
        found.map(Some).ok_or_else(|| ApiError::invalid(FINGERPRINT_HEADER, "no node has weights with this fingerprint"))
    }

    /// The sampling defaults of a request's weights, unless they are those of this gateway's files.
    pub(super) fn switched_defaults(&self, files: &ModelFiles, required: Option<Fingerprint>) -> Option<GenerationDefaults> {
        let json = self.app.dispatcher.gateway().bind(&files.served, required).ok()?.switched_sampling_defaults()?;
        files.checkpoint.generation_of(&json)
    }

    /// A request's `model`, which it may leave out if there is a default.
    pub(super) fn model_name<'a>(&'a self, body: &'a Object) -> Result<&'a str, ApiError> {
        let name = adapters::model(body)?.or_else(|| self.models().default_model().map(|served| served.name()));
        let names = || self.models().names().join("`, `");
        name.ok_or_else(|| ApiError::invalid("model", format!("model is required: this server has `{}`", names())))
    }

    /// The files of a model, unless it has just been removed.
    pub(super) fn files(&self, served: &Served) -> Result<Arc<ModelFiles>, ApiError> {
        self.checkpoints.named(served.name()).ok_or_else(|| self.unknown_model(served.name()))
    }

    /// The files of the model that a body names, or else of the first one.
    pub(super) fn named_or_first(&self, caller: &Caller, body: &Object) -> Result<Arc<ModelFiles>, ApiError> {
        match adapters::model(body)? {
            Some(name) => Ok(self.target(caller, name)?.files),
            None => self.files(self.models().first()),
        }
    }

    /// Another tenant's adapter is as unknown as any other name.
    pub(super) fn target(&self, caller: &Caller, name: &str) -> Result<Target, ApiError> {
        if let Some(served) = self.models().named(name) {
            return self.target_of(served, None);
        }
        let offered = self.app.dispatcher.gateway().adapter(&caller.tenant, name).ok_or_else(|| self.unknown_model(name))?;
        self.target_of(&offered.served, Some(offered.adapter))
    }

    fn target_of(&self, served: &Served, adapter: Option<Adapter>) -> Result<Target, ApiError> {
        let files = self.files(served)?;
        Ok(Target { served: files.served.clone(), files, adapter, prefix_caching: self.prefix_caching })
    }

    fn unknown_model(&self, name: &str) -> ApiError {
        if self.admin.catalog.is_wanted(name) {
            return SubmitError::NotReady(format!("this gateway has not opened the model `{name}` yet")).into();
        }
        ApiError::no_model(name, &self.models().names().join("`, `"))
    }

    /// [`Self::target`] for a request that may require an adapter's digest. The tenant's own adapter may have come to hide the one
    /// that has it. One that was replaced or removed is not served again, since any client can send a digest.
    pub(super) fn pinned_target(&self, caller: &Caller, name: &str, required: Option<AdapterDigest>) -> Result<Target, ApiError> {
        let Some(required) = required else { return self.target(caller, name) };
        let gateway = self.app.dispatcher.gateway();
        // No tenant has the empty name.
        let added = [&caller.tenant[..], ""].into_iter().filter_map(|tenant| gateway.adapter(tenant, name));
        let mut all = added.chain(gateway.declared_adapters());
        if let Some(offered) = all.find(|offered| offered.adapter.name == name && offered.adapter.digest == required) {
            return self.target_of(&offered.served, Some(offered.adapter));
        }
        // Without its nodes, a gateway does not know the adapters that they declare.
        self.app.dispatcher.ready().map_err(SubmitError::NotReady)?;
        let change = if gateway.adapter(&caller.tenant, name).is_some() { "replaced" } else { "removed" };
        let message =
            format!("The adapter `{name}` was {change}, so this response cannot continue with its weights; send a new request");
        Err(ApiError { param: Some("model".into()), ..ApiError::new(StatusCode::SERVICE_UNAVAILABLE, ADAPTER_CHANGED, message) })
    }

    fn adapter_json(&self, caller: &Caller, files: &ModelFiles, adapter: &Adapter) -> Value {
        let mut json = self.model_json(caller, files, &adapter.name);
        json["parent"] = files.served.name().into();
        json
    }

    /// The longest sequence that can run now: the context length, `request.tokens_max` and the largest KV pool all bound it.
    pub(super) fn max_model_len(&self, files: &ModelFiles) -> usize {
        let dispatcher = &self.app.dispatcher;
        let pool = dispatcher.gateway().pool_tokens_max(Instant::now(), &files.served).unwrap_or(usize::MAX);
        files.checkpoint.config.max_positions.min(dispatcher.tokens_max()).min(pool)
    }

    fn model_json(&self, caller: &Caller, files: &ModelFiles, name: &str) -> Value {
        let takes_images = matches!(files.checkpoint.vision(), Ok(Some(_)));
        let modalities: &[&str] = if takes_images { &["text", "image"] } else { &["text"] };
        json!({
            "id": name, "object": "model", "created": 0, "owned_by": "millrace",
            "max_model_len": self.max_model_len(files), "input_modalities": modalities,
            "max_tokens": Some(caller.limits.answer_tokens_max).filter(|tokens| *tokens > 0),
            // Anthropic's clients read these.
            "type": "model", "display_name": name, "created_at": "1970-01-01T00:00:00Z", "lifecycle": "active",
        })
    }
}
