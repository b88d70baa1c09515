//! The probes of the API port. The `--health` port is in `millrace-probes`.

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use crate::error::ApiError;

/// Set on `/readyz` by a gateway that can serve, but should leave requests to the others. With `true` it knows no Raft leader, so its
/// keys and settings may be out of date. With `links` it lacks links to live nodes.
pub const STALE_HEADER: HeaderName = HeaderName::from_static("x-millrace-stale");
/// Set on `/readyz` by a gateway that is shutting down, and will finish or fail its running requests itself.
pub const STOPPING_HEADER: HeaderName = HeaderName::from_static("x-millrace-stopping");
/// Makes a request for `/readyz` on an API port fill whole packets. The response repeats it, so that it fills them too.
pub const PADDING_HEADER: HeaderName = HeaderName::from_static("x-millrace-padding");
/// The length of [`PADDING_HEADER`]: more than a jumbo frame.
pub const PADDING_BYTES: usize = 10_000;

/// The padding that the response to a probe with these headers carries.
#[must_use]
pub fn padding_of(request: &HeaderMap) -> Option<[(HeaderName, HeaderValue); 1]> {
    request.get(PADDING_HEADER).map(|padding| [(PADDING_HEADER, padding.clone())])
}

/// The response to `/metrics`.
#[must_use]
pub fn metrics_response(text: Result<String, String>) -> Response {
    match text {
        Ok(text) => millrace_probes::metrics_response(text),
        Err(reason) => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "metrics", reason).into_response(),
    }
}
