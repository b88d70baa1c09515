//! Reads request bodies. Those with images may be large, so all together have a bound.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures_util::TryStreamExt;
use millrace_api::body::{self, BODY_BYTES_MAX};
use millrace_api::error::ApiError;
use millrace_api::images::IMAGES_BYTES_MAX;

/// Bytes that all bodies together hold beyond [`BODY_BYTES_MAX`] each.
const LARGE_BYTES_MAX: usize = 2 << 30;

/// The bytes that large bodies hold.
#[derive(Clone, Default)]
pub(crate) struct Bodies(Arc<AtomicUsize>);

/// One body's part of them, until this is dropped.
struct Share {
    all: Bodies,
    own: AtomicUsize,
}

struct Held {
    bytes: Bytes,
    _share: Arc<Share>,
}

impl Bodies {
    /// The proxy does not know which models take images, so it leaves the limit for text to the gateways.
    pub(crate) async fn read(&self, headers: &HeaderMap, body: Body) -> Result<Bytes, ApiError> {
        let share = Arc::new(Share { all: self.clone(), own: AtomicUsize::new(0) });
        let (counter, seen, kept) = (share.clone(), Arc::new(AtomicUsize::new(0)), BODY_BYTES_MAX + IMAGES_BYTES_MAX);
        let total = seen.clone();
        let pieces = body.into_data_stream().map_ok(move |piece| {
            let end = seen.fetch_add(piece.len(), Relaxed) + piece.len();
            if end > BODY_BYTES_MAX && end <= kept && !counter.add(piece.len()) { Bytes::new() } else { piece }
        });
        let bytes = body::read(headers, Body::from_stream(pieces), IMAGES_BYTES_MAX).await?;
        if bytes.len() < total.load(Relaxed) {
            let error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, "capacity", "the proxy holds too many large requests");
            return Err(ApiError { retry_after_s: Some(1), ..error });
        }
        Ok(Bytes::from_owner(Held { bytes, _share: share }))
    }
}

impl Share {
    fn add(&self, bytes: usize) -> bool {
        let fits = self.all.0.fetch_update(Relaxed, Relaxed, |all| Some(all + bytes).filter(|all| *all <= LARGE_BYTES_MAX)).is_ok();
        self.own.fetch_add(if fits { bytes } else { 0 }, Relaxed);
        fits
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.all.0.fetch_sub(*self.own.get_mut(), Relaxed);
    }
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn large_bodies_share_a_bound_that_small_ones_do_not_meet() {
        let (bodies, headers) = (Bodies(Arc::new(AtomicUsize::new(LARGE_BYTES_MAX - BODY_BYTES_MAX - 1))), HeaderMap::new());
        let read = async |bytes| bodies.read(&headers, Body::from(vec![0; bytes])).await.map_err(|error| error.status.as_u16());
        let held = read(BODY_BYTES_MAX + 1).await.unwrap();
        assert_eq!(read(BODY_BYTES_MAX + 1).await.err(), Some(429));
        assert!(read(BODY_BYTES_MAX).await.is_ok());
        drop(held);
        assert!(read(BODY_BYTES_MAX + 1).await.is_ok());
    }
}
