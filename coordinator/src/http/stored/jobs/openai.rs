//! OpenAI's `/v1/batches`.

use axum::body::Body;
use axum::http::StatusCode;
use futures_util::TryStreamExt;
use millrace_api::batch::{NewBatch, TTL_S};
use millrace_control::jobs::Ending;
use serde_json::{Value, json};

use super::WINDOW_S;
use super::batch::{self, BatchMeta, Spec, Status, Verdict};
use super::runner::Task;
use super::staging::Syntax;
use crate::http::error::ApiError;
use crate::http::stored::blob::Blob;
use crate::http::stored::files::{self, CONTENT, File};
use crate::http::stored::items::{Charge, ItemId, ItemKind, Meta};
use crate::http::stored::routes::{Answer, Asked, Limits, json};

const OUTPUT: &str = "output";
const ERROR: &str = "error";

/// Every gateway that finishes a batch gives its files the same ids.
fn file_id(batch: ItemId, role: &str) -> ItemId {
    let hash = blake3::hash(format!("{batch} {role}").as_bytes());
    ItemId { kind: ItemKind::File, number: u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes")) }
}

fn view(status: &Status) -> Value {
    let Status { id, meta, progress, cancelled_s } = status;
    let (spec, name, usage) = (&meta.item.spec, status.name(), progress.usage);
    let ended_as = |wanted: &str| status.end().filter(|_| name == wanted).map(|end| end.at_s);
    let outcome = status.end().and_then(|end| end.outcome.as_ref().ok());
    let file = |role, bytes: Option<u64>| bytes.filter(|bytes| *bytes > 0).map(|_| file_id(*id, role).to_string());
    let error = status.end().and_then(|end| match (&end.outcome, end.ending) {
        (Err(cause), _) => Some(("stored_item_unreadable", cause.as_str())),
        (_, Ending::Revoked) => Some(("invalid_api_key", "the batch's API key was revoked")),
        _ => None,
    });

    json!({
        "id": id.to_string(), "object": "batch", "endpoint": format!("/v1/{}", spec.endpoint), "model": spec.model,
        "input_file_id": spec.input_file_id, "completion_window": "24h", "status": name, "metadata": spec.metadata,
        "output_file_id": file(OUTPUT, outcome.map(|own| own.output_bytes)), "error_file_id": file(ERROR, outcome.map(|own| own.error_bytes)),
        "errors": error.map(|(code, message)| json!({"object": "list", "data": [{"code": code, "message": message, "line": null, "param": null}]})),
        "created_at": meta.created_s, "in_progress_at": meta.created_s, "expires_at": meta.created_s + WINDOW_S,
        "finalizing_at": ended_as("completed"), "completed_at": ended_as("completed"), "failed_at": ended_as("failed"),
        "expired_at": ended_as("expired"), "cancelling_at": cancelled_s, "cancelled_at": ended_as("cancelled"),
        "request_counts": {"total": spec.lines, "completed": progress.succeeded, "failed": progress.failed + progress.unanswered},
        "usage": {
            "input_tokens": usage.input_tokens, "input_tokens_details": {"cached_tokens": usage.cached_tokens},
            "output_tokens": usage.output_tokens, "output_tokens_details": {"reasoning_tokens": usage.reasoning_tokens},
            "total_tokens": usage.input_tokens + usage.output_tokens,
        },
    })
}

/// Writes the output file and the error file of a batch whose log has ended. Returns their sizes.
pub(super) async fn write_files(task: &Task, meta: &BatchMeta) -> Result<(u64, u64), ApiError> {
    let writer = |role| Blob::new(&task.shelf, file_id(task.id, role), CONTENT).writer(Charge::Granted);
    let (mut output, mut errors) = (writer(OUTPUT), writer(ERROR));
    let mut results = batch::results(task);
    while let Some(result) = results.try_next().await? {
        let file = if result.verdict == Verdict::Succeeded { &mut output } else { &mut errors };
        file.write((result.json + "\n").as_bytes()).await?;
    }

    let sizes = (output.finish().await?, errors.finish().await?);
    for (role, bytes) in [(OUTPUT, sizes.0), (ERROR, sizes.1)].into_iter().filter(|(_, bytes)| *bytes > 0) {
        let file = File { filename: format!("{}_{role}.jsonl", task.id), bytes };
        let file = Meta::new(Some(meta.item.spec.output_ttl_s), "batch_output", file);
        task.shelf.commit(file_id(task.id, role), &file, Charge::Granted).await?;
    }
    Ok(sizes)
}

pub(in crate::http::stored) async fn create(asked: Asked, body: Body) -> Answer {
    let NewBatch { input_file_id, endpoint, metadata, output_ttl_s } = asked.read(body, NewBatch::read).await?;
    let (file_id, file) = files::named(&asked.shelf, "input_file_id", &input_file_id).await?;
    if file.label != "batch" {
        return Err(ApiError::invalid("input_file_id", format!("the file's purpose is {}, and must be batch", file.label)));
    }

    let id = ItemKind::Batch.new_id(&asked.headers)?;
    let source = (Blob::new(&asked.shelf, file_id, CONTENT), file.item.bytes);
    let spec = Spec { endpoint: endpoint.into(), input_file_id: Some(input_file_id), metadata, output_ttl_s, ..Spec::default() };
    let created = batch::create(&asked, id, source, Syntax::Lines(endpoint), spec, WINDOW_S + TTL_S.end()).await;

    // After another error, the same request may succeed at another gateway, which has the same id for it.
    if created.as_ref().is_err_and(|error| error.status == StatusCode::BAD_REQUEST) {
        asked.shelf.discard(id, &[""]).await;
    }
    json(&view(&created?))
}

pub(in crate::http::stored) async fn list(asked: Asked, _: Body) -> Answer {
    let shelf = &asked.shelf;
    let own = |id| async move { Ok(Status::read(shelf, id).await?.as_ref().map(view)) };
    asked.page(ItemKind::Batch, Limits { default: 20, max: 100 }, own).await
}

pub(in crate::http::stored) async fn retrieve(asked: Asked, _: Body) -> Answer {
    json(&view(&Status::find(&asked, ItemKind::Batch).await?))
}

pub(in crate::http::stored) async fn cancel(asked: Asked, _: Body) -> Answer {
    json(&view(&Status::cancel(&asked, ItemKind::Batch).await?))
}
