//! `/v1/usage`: a tenant's own usage, or with an admin key that of all.

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use millrace_admin::usage::Usage;

use super::parsing::Work;
use super::{ApiError, Gateway};
use crate::admin::usage::query_of_parameters;

/// About the memory that the longest answer takes while it is written.
const ANSWER_BYTES_MAX: u64 = 32 << 20;

pub(super) async fn get(State(gateway): State<Gateway>, uri: Uri, headers: HeaderMap) -> Result<Json<Usage>, ApiError> {
    let caller = if gateway.has_admin_key(&headers) { None } else { Some(gateway.await_caller(&headers).await?) };
    let mut which = query_of_parameters(uri.query().unwrap_or_default()).map_err(|error| ApiError::invalid(None, error.message))?;
    if let Some(caller) = &caller {
        if which.tenant.as_ref().is_some_and(|asked| *asked != caller.tenant) {
            return Err(ApiError::invalid("tenant", "an API key reads only its own tenant's usage"));
        }
        which.tenant = Some(caller.tenant.clone());
    }

    // In the tenant's turn, since a year of rows takes a while to write.
    let turns = gateway.parsing.of(which.tenant.as_deref().unwrap_or(millrace_control::types::DEFAULT_TENANT));
    let reader = caller.map(|caller| caller.id);
    let rows = turns.run(Work::Response(ANSWER_BYTES_MAX), move || gateway.admin.usage_rows(&which, reader.as_ref())).await?;
    rows.map(Json).map_err(|error| ApiError::invalid(None, error.message))
}
