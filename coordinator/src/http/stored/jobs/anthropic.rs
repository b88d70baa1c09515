//! Anthropic's `/v1/messages/batches`.

use std::pin::pin;

use axum::body::Body;
use futures_util::TryStreamExt;
use millrace_api::adapters::Api;
use millrace_api::batch::Row;
use millrace_control::jobs::Ending;
use serde_json::{Value, json};
use time::UtcDateTime;

use super::WINDOW_S;
use super::batch::{self, Spec, Status, UPLOAD};
use super::runner::Task;
use super::staging::Syntax;
use crate::http::error::ApiError;
use crate::http::stored::blob::Blob;
use crate::http::stored::items::{Charge, ItemId, ItemKind, unreadable};
use crate::http::stored::routes::{Answer, Asked, Limits, json};

const RESULTS: &str = "results";
/// Anthropic's limit for a request's body, and the time for which it keeps results.
const BODY_BYTES_MAX: usize = 256 << 20;
const TTL_S: u64 = 29 * 86_400;
const KIND: ItemKind = ItemKind::MessageBatch;

fn rfc3339(at_s: u64) -> String {
    let at = UtcDateTime::from_unix_timestamp(at_s.cast_signed()).unwrap_or(UtcDateTime::MAX);
    format!("{}T{:02}:{:02}:{:02}Z", at.date(), at.hour(), at.minute(), at.second())
}

/// A line of the results. `ending` is why its request was not answered, if it was not.
pub(super) fn result(row: &Row, ending: Option<Ending>) -> String {
    let result = match (ending, &row.error, row.body()) {
        (Some(Ending::Expired), ..) => r#"{"type":"expired"}"#.to_owned(),
        (Some(_), ..) => r#"{"type":"canceled"}"#.to_owned(),
        (None, None, Some(message)) => format!(r#"{{"type":"succeeded","message":{message}}}"#),
        (None, _, Some(error)) => format!(r#"{{"type":"errored","error":{error}}}"#),
        (None, failure, None) => {
            let error = ApiError::invalid(None, failure.as_ref().map_or("", |failure| &failure.message));
            json!({"type": "errored", "error": Api::Messages.error_body(&error)}).to_string()
        }
    };
    format!(r#"{{"custom_id":{},"result":{result}}}"#, row.custom_id)
}

/// As at Anthropic, all requests count as `processing` until the batch has ended.
fn view(status: &Status) -> Value {
    let Status { id, meta, progress, cancelled_s } = status;
    let (lines, end) = (meta.item.spec.lines, status.end());
    let counts = match end {
        None => [lines, 0, 0, 0, 0],
        Some(end) if end.outcome.is_err() => [0, 0, lines, 0, 0],
        Some(end) if end.ending == Ending::Expired => [0, progress.succeeded, progress.failed, 0, progress.unanswered],
        Some(_) => [0, progress.succeeded, progress.failed, progress.unanswered, 0],
    };
    let names = ["processing", "succeeded", "errored", "canceled", "expired"];
    let open = if cancelled_s.is_some() { "canceling" } else { "in_progress" };

    json!({
        "id": id.to_string(), "type": "message_batch", "processing_status": end.map_or(open, |_| "ended"),
        "request_counts": Value::from_iter(names.into_iter().zip(counts)),
        "created_at": rfc3339(meta.created_s), "expires_at": rfc3339(meta.created_s + WINDOW_S), "ended_at": end.map(|end| rfc3339(end.at_s)),
        "cancel_initiated_at": cancelled_s.map(rfc3339), "archived_at": null,
        // A gateway does not know the address under which its clients reach it.
        "results_url": end.map(|_| format!("/v1/messages/batches/{id}/results")),
    })
}

/// Writes the results of a batch whose log has ended. Returns their size.
pub(super) async fn write_results(task: &Task) -> Result<u64, ApiError> {
    let mut writer = Blob::new(&task.shelf, task.id, RESULTS).writer(Charge::Granted);
    let mut results = batch::results(task);
    while let Some(result) = results.try_next().await? {
        writer.write((result.json + "\n").as_bytes()).await?;
    }
    writer.finish().await
}

pub(in crate::http::stored) async fn create(asked: Asked, body: Body) -> Answer {
    // The proxy sends an upload only once, so its id is never one that exists.
    let id = ItemId { kind: KIND, number: rand::random() };
    let created = async {
        let upload = Blob::new(&asked.shelf, id, UPLOAD);
        let (memory, mut writer) = (upload.hold()?, upload.clone().writer(Charge::Checked));
        let mut pieces = pin!(asked.upload(body, BODY_BYTES_MAX)?);
        while let Some(piece) = pieces.try_next().await? {
            writer.write(&piece).await?;
        }
        let source = (upload, writer.finish().await?);
        drop(memory);
        batch::create(&asked, id, source, Syntax::Requests, Spec { endpoint: "messages".into(), ..Spec::default() }, TTL_S).await
    };

    let created = created.await;
    asked.shelf.discard(id, if created.is_ok() { &[UPLOAD] } else { &[""] }).await;
    json(&view(&created?))
}

pub(in crate::http::stored) async fn list(asked: Asked, _: Body) -> Answer {
    let shelf = &asked.shelf;
    let own = |id| async move { Ok(Status::read(shelf, id).await?.as_ref().map(view)) };
    asked.page(KIND, Limits { default: 20, max: 1000 }, own).await
}

pub(in crate::http::stored) async fn retrieve(asked: Asked, _: Body) -> Answer {
    json(&view(&Status::find(&asked, KIND).await?))
}

pub(in crate::http::stored) async fn cancel(asked: Asked, _: Body) -> Answer {
    json(&view(&Status::cancel(&asked, KIND).await?))
}

fn still_open() -> ApiError {
    ApiError::invalid(None, "the batch has not ended; wait for that, or cancel it")
}

pub(in crate::http::stored) async fn results(asked: Asked, _: Body) -> Answer {
    let status = Status::find(&asked, KIND).await?;
    let outcome = status.end().ok_or_else(still_open)?.outcome.as_ref().map_err(|_| unreadable(status.id, "was lost"))?;
    Blob::new(&asked.shelf, status.id, RESULTS).download(outcome.output_bytes)
}

pub(in crate::http::stored) async fn delete(asked: Asked, _: Body) -> Answer {
    let status = Status::find(&asked, KIND).await?;
    status.end().ok_or_else(still_open)?;
    asked.shelf.delete(status.id, &status.meta).await?;
    let id = status.id.to_string();
    json(&json!({"id": id, "message_batch_id": id, "type": "message_batch_deleted"}))
}
