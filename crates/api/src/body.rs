//! Request bodies, read whole and within their bounds, by gateways and by the front.

use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{self, HeaderMap};
use bytes::Bytes;
use http_body_util::BodyExt;

use super::error::ApiError;

/// Bytes of a request body.
pub const BODY_BYTES_MAX: usize = 8 << 20;
/// Time in which a body must have come.
pub(crate) const BODY_WAIT_MAX: Duration = Duration::from_secs(30);
/// Bytes of a body that is too large which are still read, so that the client hears why instead of a broken connection.
pub(crate) const DISCARD_BYTES_MAX: usize = 256 << 20;

/// The whole body; it may have `more_bytes` for images and for what comes before the client's own.
pub async fn read(headers: &HeaderMap, body: Body, more_bytes: usize) -> Result<Bytes, ApiError> {
    let bytes_max = BODY_BYTES_MAX + more_bytes;
    let too_large = || too_large(bytes_max);
    let declared = headers.get(header::CONTENT_LENGTH).and_then(|v| v.to_str().ok()).and_then(|v| v.parse::<u64>().ok());
    let over = declared.is_some_and(|bytes| bytes > bytes_max as u64);
    // A client that asks first has not sent anything.
    if over && headers.contains_key(header::EXPECT) {
        return Err(too_large());
    }
    let slow = |_| match over {
        true => too_large(),
        false => ApiError::new(StatusCode::REQUEST_TIMEOUT, "slow_body", "the body did not come in time"),
    };
    let bytes = crate::timeout::while_running(BODY_WAIT_MAX, collect(body, bytes_max)).await.map_err(slow)??;
    refuse_compressed(headers, &bytes)?;
    Ok(bytes)
}

/// Some clients put a character set into the header, so it counts only where the body does not begin as JSON.
fn refuse_compressed(headers: &HeaderMap, body: &[u8]) -> Result<(), ApiError> {
    let Some(encoding) = headers.get(header::CONTENT_ENCODING).filter(|encoding| *encoding != "identity") else { return Ok(()) };
    let text = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii_start();
    if text.first().is_none_or(|first| *first == b'{') {
        return Ok(());
    }
    let encoding = String::from_utf8_lossy(encoding.as_bytes());
    let message = format!("`Content-Encoding: {encoding:.40}` is not supported; send the body uncompressed");
    Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported_encoding", message))
}

async fn collect(mut body: Body, bytes_max: usize) -> Result<Bytes, ApiError> {
    let (mut whole, mut seen_bytes) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        let data = frame.map_err(|e| broken(&e))?.into_data().unwrap_or_default();
        seen_bytes += data.len();
        if seen_bytes <= bytes_max {
            // Doubling would take more than callers have counted.
            if whole.capacity() < seen_bytes {
                whole.reserve_exact(data.len().max(whole.len() / 8));
            }
            whole.extend_from_slice(&data);
        } else if seen_bytes > DISCARD_BYTES_MAX {
            break;
        }
    }
    if seen_bytes > bytes_max { Err(too_large(bytes_max)) } else { Ok(whole.into()) }
}

/// The error for a body of more than `bytes_max`.
pub fn too_large(bytes_max: usize) -> ApiError {
    let message = format!("the body is over the limit of {bytes_max} bytes");
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message)
}

fn broken(error: &axum::Error) -> ApiError {
    ApiError { code: "broken_body", ..ApiError::invalid(None, format!("the body broke off: {error}")) }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use axum::http::HeaderValue;
    use futures_util::stream::{self, StreamExt};

    use super::*;

    #[tokio::test]
    async fn a_compressed_body_is_refused_by_its_header() {
        let outcome = async |encoding: &'static str, body: &'static [u8]| {
            let headers = HeaderMap::from_iter([(header::CONTENT_ENCODING, HeaderValue::from_static(encoding))]);
            read(&headers, Body::from(body), 0).await
        };
        for (encoding, body) in [("gzip", b"\x1f\x8b\x08\x00"), ("zstd", b"\x28\xb5\x2f\xfd")] {
            let error = outcome(encoding, body).await.unwrap_err();
            assert_eq!(error.status, StatusCode::UNSUPPORTED_MEDIA_TYPE);
            assert!(error.message.contains(&format!("Content-Encoding: {encoding}")), "{}", error.message);
        }
        assert_eq!(outcome("utf-8", b" {}").await.unwrap(), " {}");
    }

    #[tokio::test]
    async fn a_body_that_is_too_large_is_read_to_its_end_unless_the_client_waits_to_be_told() {
        const PIECES: usize = 10;
        let piece = Bytes::from(vec![b' '; BODY_BYTES_MAX / 4]);
        let mut headers = HeaderMap::from_iter([(header::CONTENT_LENGTH, HeaderValue::from(PIECES * piece.len()))]);
        for pieces in [PIECES, 0] {
            let (seen, piece) = (Arc::new(AtomicUsize::new(0)), piece.clone());
            let count = seen.clone();
            let body = stream::iter(0..PIECES).map(move |_| {
                count.fetch_add(1, Relaxed);
                Ok::<_, Infallible>(piece.clone())
            });
            let error = read(&headers, Body::from_stream(body), 0).await.unwrap_err();
            assert_eq!((error.status, seen.load(Relaxed)), (StatusCode::PAYLOAD_TOO_LARGE, pieces));
            headers.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        }
    }
}
