//! Reads request bodies within the process's memory. The proxy keeps each until its response ends.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, header};
use bytes::Bytes;
use futures_util::TryStreamExt;
use millrace_api::body::{self, BODY_BYTES_MAX};
use millrace_api::error::ApiError;
use millrace_api::images::IMAGES_BYTES_MAX;
use millrace_host::{Budget, Hold};

/// The memory that bodies hold.
#[derive(Clone, Default)]
pub(crate) struct Bodies(Budget);

struct Held {
    bytes: Bytes,
    _memory: Arc<Hold>,
}

impl Bodies {
    /// Memory in the share of a request's API key.
    pub(crate) fn hold(&self, headers: &HeaderMap) -> Hold {
        let key = [header::AUTHORIZATION.as_str(), "x-api-key"].map(|name| headers.get(name)?.to_str().ok());
        self.0.hold(&key.map(Option::unwrap_or_default).concat())
    }

    /// The proxy does not know which models take images, so it leaves the limit for text to the gateways. Nor does it know tenants,
    /// so each API key has a share of its own. The rest of a refused body is read and dropped.
    pub(crate) async fn read(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, ApiError> {
        let memory = Arc::new(self.hold(headers));
        let (counter, mut seen) = (memory.clone(), 0);
        let pieces = body.into_data_stream().map_ok(move |piece| {
            seen += piece.len();
            if seen <= BODY_BYTES_MAX + IMAGES_BYTES_MAX && counter.grow(piece.len()).is_err() { Bytes::new() } else { piece }
        });
        let bytes = body::read(headers, Body::from_stream(pieces), IMAGES_BYTES_MAX).await?;
        memory.granted()?;
        Ok(Bytes::from_owner(Held { bytes, _memory: memory }))
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use millrace_host::Limit;

    use super::*;

    #[tokio::test]
    async fn the_bodies_of_one_key_leave_memory_to_others() {
        let bodies = Bodies(Budget::new(Some(Limit::new("a limit", 8 << 20))));
        let read = async |key: &'static str, bytes| {
            let headers = HeaderMap::from_iter([(header::AUTHORIZATION, header::HeaderValue::from_static(key))]);
            bodies.read(&headers, Body::from(vec![0; bytes])).await.map_err(|error| (error.status.as_u16(), error.retry_after_s))
        };
        assert_eq!(read("a", 5 << 20).await.err(), Some((429, None)));
        let held = read("a", 4 << 20).await.unwrap();
        assert_eq!(read("a", 1 << 20).await.err(), Some((429, Some(1))));
        assert!(read("a", 1 << 10).await.is_ok() && read("b", 2 << 20).await.is_ok());
        drop(held);
        assert!(read("a", 4 << 20).await.is_ok());
    }
}
