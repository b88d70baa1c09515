//! OpenAI's `/v1/files`: the input and output of batches, and text files for prompts.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::body::Body;
use axum::http::header;
use futures_util::StreamExt;
use millrace_api::adapters::text_files::Uploaded;
use millrace_api::batch::{TTL_S, check_ttl};
use millrace_api::body::BODY_BYTES_MAX;
use multer::Multipart;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::blob::{Blob, CHUNK_BYTES};
use super::items::{Charge, ItemId, ItemKind, Meta, Shelf};
use super::routes::{Answer, Asked, Limits, json};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::tenant::Client;

pub(super) const CONTENT: &str = "content";
/// OpenAI's limit, and room for the form around a file.
const FILE_BYTES_MAX: usize = 512 << 20;
const FORM_BYTES_MAX: usize = 64 << 10;
const FIELD_BYTES_MAX: usize = 1024;
const PURPOSES: [&str; 3] = ["batch", "user_data", "assistants"];
const FIELDS: [&str; 3] = ["purpose", "expires_after[anchor]", "expires_after[seconds]"];
/// The uploaded files that one prompt may name.
const NAMED_MAX: usize = 256;

/// Its label is its purpose.
#[derive(Serialize, Deserialize)]
pub(super) struct File {
    pub filename: String,
    pub bytes: u64,
}

fn view(id: ItemId, meta: &Meta<File>) -> Value {
    json!({
        "id": id.to_string(), "object": "file", "bytes": meta.item.bytes, "created_at": meta.created_s, "expires_at": meta.expires_s,
        "filename": meta.item.filename, "purpose": meta.label, "status": "processed", "status_details": null,
    })
}

pub(super) async fn upload(asked: Asked, body: Body) -> Answer {
    // The proxy sends an upload only once, so its id is never one that exists.
    let id = ItemId { kind: ItemKind::File, number: rand::random() };
    let stored = async {
        let meta = receive(&asked, id, body).await?;
        asked.shelf.commit(id, &meta, Charge::Granted).await?;
        json(&view(id, &meta))
    };
    let stored = stored.await;
    if stored.is_err() {
        asked.shelf.discard(id, &[""]).await;
    }
    stored
}

/// Writes the form's file into the store. Its other fields may come before it or after it.
async fn receive(asked: &Asked, id: ItemId, body: Body) -> Result<Meta<File>, ApiError> {
    let kind = asked.headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let boundary = multer::parse_boundary(kind).map_err(|_| ApiError::invalid(None, "the body must be multipart/form-data"))?;
    let blob = Blob::new(&asked.shelf, id, CONTENT);
    let _memory = blob.hold()?;

    // The parser keeps what it has not handed out yet, such as a header that never ends.
    let kept_bytes = Arc::new(AtomicUsize::new(0));
    let counter = kept_bytes.clone();
    let pieces = asked.upload(body, FILE_BYTES_MAX + FORM_BYTES_MAX)?.map(move |piece| {
        let piece = piece.map_err(Refusal)?;
        let is_stuck = counter.fetch_add(piece.len(), Relaxed) > 4 * CHUNK_BYTES;
        if is_stuck { Err(Refusal(ApiError::invalid(None, "the form has no field where one should begin"))) } else { Ok(piece) }
    });

    let (mut form, mut fields, mut file) = (Multipart::new(pieces, boundary), HashMap::new(), None);
    while let Some(mut field) = form.next_field().await.map_err(malformed)? {
        let name = field.name().unwrap_or_default().to_owned();
        if name == "file" && file.is_none() {
            let filename = String::from_iter(field.file_name().unwrap_or("upload").chars().take(255));
            let mut writer = blob.clone().writer(Charge::Checked);
            while let Some(piece) = field.chunk().await.map_err(malformed)? {
                kept_bytes.store(0, Relaxed);
                writer.write(&piece).await?;
            }
            file = Some(File { filename, bytes: writer.finish().await? });
        } else if FIELDS.contains(&name.as_str()) {
            let value = field.text().await.map_err(malformed)?;
            fields.insert(name, String::from_iter(value.chars().take(FIELD_BYTES_MAX)));
            purpose_of(&fields).or_else(|error| if fields.contains_key("purpose") { Err(error) } else { Ok("") })?;
        } else {
            return Err(ApiError::invalid(None, format!("the form's field {name:.40} is not supported, or is there twice")));
        }
    }

    let purpose = purpose_of(&fields)?;
    let [_, anchor, seconds] = FIELDS.map(|name| fields.get(name).map(String::as_str));
    let ttl_s = match anchor.or(seconds) {
        Some(_) => Some(check_ttl("expires_after", anchor, seconds.and_then(|seconds| seconds.parse().ok()))?),
        None => (purpose == "batch").then_some(*TTL_S.end()),
    };
    let file =
        file.filter(|file| file.bytes > 0).ok_or_else(|| ApiError::invalid("file", "file is required, and must not be empty"))?;
    Ok(Meta::new(ttl_s, purpose, file))
}

fn purpose_of(fields: &HashMap<String, String>) -> Result<&'static str, ApiError> {
    let known = PURPOSES.into_iter().find(|purpose| fields.get("purpose").is_some_and(|given| given == purpose));
    known.ok_or_else(|| ApiError::invalid("purpose", format!("purpose must be one of {}", PURPOSES.join(", "))))
}

/// An error of the body, on its way through the parser.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct Refusal(ApiError);

fn malformed(error: multer::Error) -> ApiError {
    if let multer::Error::StreamReadFailed(cause) = &error {
        let causes = std::iter::successors(Some(&**cause as &dyn std::error::Error), |cause| cause.source());
        if let Some(Refusal(refusal)) = causes.filter_map(|cause| cause.downcast_ref()).next() {
            return refusal.clone();
        }
    }
    ApiError::invalid(None, format!("the form cannot be read: {error}"))
}

pub(super) async fn list(asked: Asked, _: Body) -> Answer {
    let shelf = &asked.shelf;
    let own = |id| async move { Ok(shelf.meta(id).await?.map(|meta| view(id, &meta))) };
    asked.page(ItemKind::File, Limits { default: 10_000, max: 10_000 }, own).await
}

pub(super) async fn retrieve(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::File)?;
    json(&view(id, &asked.shelf.find(id).await?))
}

pub(super) async fn content(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::File)?;
    let file: Meta<File> = asked.shelf.find(id).await?;
    Blob::new(&asked.shelf, id, CONTENT).download(file.item.bytes)
}

pub(super) async fn delete(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::File)?;
    asked.shelf.delete(id, &asked.shelf.find::<File>(id).await?).await?;
    json(&json!({"id": id.to_string(), "object": "file", "deleted": true}))
}

/// A file that a request's `param` names.
pub(super) async fn named(shelf: &Shelf, param: &'static str, text: &str) -> Result<(ItemId, Meta<File>), ApiError> {
    let found = async {
        let id = ItemKind::File.parse(text)?;
        Ok((id, shelf.find(id).await?))
    };
    found.await.map_err(|error: ApiError| ApiError { param: Some(param.into()), ..error })
}

impl Gateway {
    /// The files that a prompt names. Together they have the limit of a body, each as often as it is named.
    pub(in crate::http) async fn uploaded_files(&self, caller: &Client, ids: Vec<String>) -> Result<Uploaded, ApiError> {
        if ids.len() > NAMED_MAX {
            return Err(ApiError::invalid("file_id", format!("the request names {} files; the limit is {NAMED_MAX}", ids.len())));
        }
        let (mut uploaded, mut bytes) = (Uploaded::new(), 0);
        for text in ids {
            let shelf = self.shelf(caller)?;
            let (id, Meta { item: file, .. }) = named(&shelf, "file_id", &text).await?;
            bytes += file.bytes;
            if bytes > BODY_BYTES_MAX as u64 {
                return Err(ApiError::invalid(
                    "file_id",
                    format!("with {id}, the request's files have over {BODY_BYTES_MAX} bytes"),
                ));
            }
            uploaded.insert(text, (file.filename, Blob::new(&shelf, id, CONTENT).read(0..file.bytes).await?));
        }
        Ok(uploaded)
    }
}
