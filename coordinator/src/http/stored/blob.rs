//! Large content of an item, as objects `NAME.NUMBER` of one size. It is written and read a chunk at a time.

use std::ops::Range;

use axum::body::Body;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use millrace_host::Hold;

use super::items::{Charge, ItemId, Shelf, unreadable};
use crate::http::error::ApiError;

/// It is part of the stored format.
pub(super) const CHUNK_BYTES: usize = 4 << 20;

#[derive(Clone)]
pub(super) struct Blob {
    pub shelf: Shelf,
    pub id: ItemId,
    pub name: &'static str,
}

pub(super) struct BlobWriter {
    blob: Blob,
    charge: Charge,
    chunk: Vec<u8>,
    written_bytes: u64,
}

impl Blob {
    pub fn new(shelf: &Shelf, id: ItemId, name: &'static str) -> Self {
        Self { shelf: shelf.clone(), id, name }
    }

    pub const fn writer(self, charge: Charge) -> BlobWriter {
        BlobWriter { blob: self, charge, chunk: Vec::new(), written_bytes: 0 }
    }

    /// Counts a chunk and its copy as the tenant's memory.
    pub fn hold(&self) -> Result<Option<Hold>, ApiError> {
        let hold = self.shelf.turns.as_ref().map(|turns| turns.hold());
        hold.iter().try_for_each(|hold| hold.grow(2 * CHUNK_BYTES))?;
        Ok(hold)
    }

    fn chunk_name(&self, offset: u64) -> String {
        format!("{}.{:05}", self.name, offset / CHUNK_BYTES as u64)
    }

    /// The bytes of a range, a chunk at a time.
    pub fn pieces(self, range: Range<u64>) -> impl Stream<Item = Result<Bytes, ApiError>> + Send + 'static {
        stream::try_unfold((self, range), async |(blob, range)| {
            if range.is_empty() {
                return Ok(None);
            }
            let start = range.start % CHUNK_BYTES as u64;
            let length = (range.end - range.start).min(CHUNK_BYTES as u64 - start);
            let piece = blob.shelf.get_range(blob.id, &blob.chunk_name(range.start), Some(start..start + length)).await?;
            let piece = piece.filter(|piece| piece.len() as u64 == length).ok_or_else(|| unreadable(blob.id, "is incomplete"))?;
            Ok(Some((piece, (blob, range.start + length..range.end))))
        })
    }

    pub async fn read(&self, range: Range<u64>) -> Result<Bytes, ApiError> {
        let pieces: Vec<Bytes> = self.clone().pieces(range).try_collect().await?;
        Ok(if let [only] = &pieces[..] { only.clone() } else { pieces.concat().into() })
    }

    /// A response with all its so many bytes. If the store fails meanwhile, the connection breaks before the stated length.
    pub fn download(self, bytes: u64) -> Result<Response, ApiError> {
        let memory = self.hold()?;
        let pieces = self.pieces(0..bytes).map(move |piece| {
            let _memory = &memory;
            piece.map_err(|error| error.message)
        });
        let headers = [(header::CONTENT_TYPE, "application/octet-stream"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];
        Ok((headers, [(header::CONTENT_LENGTH, bytes)], Body::from_stream(pieces)).into_response())
    }
}

impl BlobWriter {
    /// All that it has been given.
    pub fn bytes(&self) -> u64 {
        self.written_bytes + self.chunk.len() as u64
    }

    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), ApiError> {
        while !bytes.is_empty() {
            let (now, later) = bytes.split_at(bytes.len().min(CHUNK_BYTES - self.chunk.len()));
            self.chunk.extend_from_slice(now);
            bytes = later;
            if self.chunk.len() == CHUNK_BYTES {
                self.write_chunk().await?;
            }
        }
        Ok(())
    }

    /// Returns the size of the whole.
    pub async fn finish(mut self) -> Result<u64, ApiError> {
        if !self.chunk.is_empty() {
            self.write_chunk().await?;
        }
        Ok(self.written_bytes)
    }

    async fn write_chunk(&mut self) -> Result<(), ApiError> {
        let (name, chunk) = (self.blob.chunk_name(self.written_bytes), Bytes::from(std::mem::take(&mut self.chunk)));
        self.written_bytes += chunk.len() as u64;
        self.blob.shelf.put(self.blob.id, &name, chunk, self.charge).await
    }
}
