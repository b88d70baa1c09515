//! vLLM's routes for trainers: loading and unloading a LoRA adapter, and `/server_info`.

use std::time::Instant;

use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use millrace_admin::adapters::{AdapterRequest, NewAdapter};
use millrace_admin::{Error, ErrorKind, Request};
use millrace_api::auth::{is_listed, listed_key};
use millrace_checkpoint::CheckpointError;
use millrace_control::types::SubmitError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{ApiError, Gateway, unsupported};
use crate::admin::audit;

#[derive(Deserialize)]
struct Load {
    lora_name: String,
    lora_path: String,
    #[serde(default)]
    load_inplace: bool,
    base_model_name: Option<String>,
}

#[derive(Deserialize)]
struct Unload {
    lora_name: String,
}

pub(super) async fn load(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Result<String, ApiError> {
    let load: Load = gateway.read_adapter_change(&headers, body).await?;
    let done = format!("Success: LoRA adapter '{}' added successfully.", load.lora_name);
    let add = NewAdapter {
        name: load.lora_name,
        path: load.lora_path,
        tenant: None,
        model: load.base_model_name,
        replace: load.load_inplace,
    };
    let request = Request::Lora(AdapterRequest::Add(add.clone()));
    let admin = gateway.admin.clone();
    let change = async move { admin.add_adapter(add, without_content).await };
    gateway.audited(&headers, request, change).await.map_err(|refusal| api_error(&refusal))?;
    Ok(done)
}

pub(super) async fn unload(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Result<String, ApiError> {
    let Unload { lora_name } = gateway.read_adapter_change(&headers, body).await?;
    let done = format!("Success: LoRA adapter '{lora_name}' removed successfully.");
    let request = Request::Lora(AdapterRequest::Remove { name: lora_name.clone(), tenant: None });
    let admin = gateway.admin.clone();
    let change = async move { admin.remove_adapter(lora_name, None).await };
    gateway.audited(&headers, request, change).await.map_err(|refusal| api_error(&refusal))?;
    Ok(done)
}

/// The parts of vLLM's configuration that trainers read, for the first model.
pub(super) async fn server_info(State(gateway): State<Gateway>, headers: HeaderMap) -> Result<Json<Value>, ApiError> {
    if !gateway.has_admin_key(&headers) {
        gateway.await_caller(&headers).await?;
    }
    let rules = gateway.app.dispatcher.gateway();
    let files = gateway.files(gateway.models().first())?;
    let served = &files.served;
    let nodes = rules.usable_nodes(Instant::now(), served);
    let details: Vec<_> = nodes.iter().filter_map(|node| rules.nodes.details(&node.name, node.epoch)).collect();
    if details.is_empty() {
        return Err(SubmitError::NoNodes { detail: format!("the model `{}` has no usable node", served.name()) }.into());
    }

    let max_loras = details.iter().map(|node| node.adapter_load.capacity).filter(|count| *count > 0).min();
    let max_lora_rank = details.iter().filter_map(|node| Some(node.capabilities?.max_lora_rank)).max();
    let is_processed = files.checkpoint.request_defaults.processed_logprobs;
    Ok(Json(json!({"vllm_config": {
        "model_config": {
            "served_model_name": served.name(),
            "max_model_len": gateway.max_model_len(&files),
            "logprobs_mode": if is_processed { "processed_logprobs" } else { "raw_logprobs" },
            "return_sampling_mask": false,
        },
        "lora_config": max_loras.map(|max_loras| json!({"max_loras": max_loras, "max_lora_rank": max_lora_rank})),
        // To a trainer, more than 1 means that a load reaches only one replica.
        "parallel_config": {"data_parallel_size": 1},
        "weight_transfer_config": null,
    }})))
}

impl Gateway {
    pub(super) fn has_admin_key(&self, headers: &HeaderMap) -> bool {
        self.admin_keys.as_ref().is_some_and(|file| is_listed(file, headers))
    }

    /// Makes a change and logs it, also if the client leaves meanwhile.
    pub(super) async fn audited<Response: Send + 'static>(
        &self,
        headers: &HeaderMap,
        request: Request,
        change: impl Future<Output = Result<Response, Error>> + Send + 'static,
    ) -> Result<Response, Error> {
        let key = self.admin_keys.as_ref().and_then(|file| listed_key(file, headers));
        let by = key.map_or("an API client without a key".into(), |digest| format!("admin key {}", digest.short()));
        let logged = async move {
            let result = change.await;
            audit::log(&by, &request, result.as_ref().err());
            result
        };
        tokio::spawn(logged).await.map_err(Error::failed)?
    }

    /// Refuses a caller without an admin key, unless the server has no keys at all.
    pub(super) async fn check_operator(&self, headers: &HeaderMap) -> Result<(), ApiError> {
        if self.has_admin_key(headers) {
            return Ok(());
        }
        let anonymous = self.await_caller(&HeaderMap::new()).await;
        if self.admin_keys.is_some() || anonymous.as_ref().is_err_and(|error| error.status == StatusCode::UNAUTHORIZED) {
            let message = "This route needs a key from the coordinators' --admin-key-file";
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, "admin_key_required", message));
        }
        anonymous.map(drop)
    }

    /// Reads the body of a caller who may change adapters.
    async fn read_adapter_change<T: DeserializeOwned>(&self, headers: &HeaderMap, body: Body) -> Result<T, ApiError> {
        if !self.allows_lora_updates {
            let instead = "start the server with VLLM_ALLOW_RUNTIME_LORA_UPDATING=1, or use `millctl lora`";
            return Err(unsupported(StatusCode::NOT_FOUND, "Changing adapters through the API", instead));
        }
        self.check_operator(headers).await?;

        let (bytes, _held) = self.parsing.of(millrace_control::types::DEFAULT_TENANT).read(headers, body, 0).await?;
        serde_json::from_slice(&bytes).map_err(|error| ApiError::invalid("body", error.to_string()))
    }
}

/// The kind of a fault. Its details may quote the file, so only the log has them.
fn without_content(error: &CheckpointError) -> String {
    tracing::warn!(%error, "an adapter was refused");
    let kind = match error {
        CheckpointError::Io { file, reason } => return format!("{}: {}", file.display(), reason.kind()),
        CheckpointError::Hub(_) => "lora_path is no directory, and cannot be downloaded",
        CheckpointError::Unsupported { .. } | CheckpointError::TensorType { .. } => {
            "it uses an option or module that is not supported"
        }
        _ => "its files are missing, malformed or made for another model",
    };
    format!("{kind}; the coordinator's log has the details")
}

/// An admin refusal, in the words of these routes.
fn api_error(refusal: &Error) -> ApiError {
    let reason = refusal.message.replace("--replace", "load_inplace").replace("with --model:", "with base_model_name:");
    match refusal.kind {
        ErrorKind::Usage | ErrorKind::Conflict | ErrorKind::Pending => {
            ApiError::new(StatusCode::BAD_REQUEST, "invalid_value", reason)
        }
        ErrorKind::NotFound => ApiError::new(StatusCode::NOT_FOUND, "model_not_found", reason),
        ErrorKind::Failed | ErrorKind::Unavailable | ErrorKind::Timeout => SubmitError::NotReady(reason).into(),
    }
}
