//! OpenAI's `POST /v1/batches`.

use std::ops::RangeInclusive;

use serde_json::Value;

use crate::error::ApiError;
use crate::fields::{Fields, Object};

/// The lifetimes that a file may be given. The longest is also the default for the files of a batch.
pub const TTL_S: RangeInclusive<u64> = 3600..=30 * 86_400;
const FIELDS: [&str; 5] = ["completion_window", "endpoint", "input_file_id", "metadata", "output_expires_after"];

pub struct NewBatch {
    pub input_file_id: String,
    /// Its path below `/v1/`.
    pub endpoint: &'static str,
    pub metadata: Value,
    pub output_ttl_s: u64,
}

impl NewBatch {
    /// # Errors
    /// Names the field.
    pub fn read(body: &Object) -> Result<Self, ApiError> {
        let fields = Fields::new(body);
        fields.refuse_others(&FIELDS)?;
        if fields.required("completion_window", Fields::string)? != "24h" {
            return Err(fields.invalid("completion_window", "must be 24h"));
        }

        let endpoint = super::line::route(fields.required("endpoint", Fields::string)?);
        let output_ttl_s = match fields.object("output_expires_after")? {
            Some(after) => check_ttl("output_expires_after", after.string("anchor")?, after.integer("seconds")?)?,
            None => *TTL_S.end(),
        };
        Ok(Self {
            input_file_id: fields.required("input_file_id", Fields::string)?.to_owned(),
            endpoint: endpoint.map_err(|rule| fields.invalid("endpoint", rule))?,
            metadata: fields.metadata()?,
            output_ttl_s,
        })
    }
}

/// The seconds of an expiry, which `param` gives.
///
/// # Errors
/// Names `param`.
pub fn check_ttl(param: &'static str, anchor: Option<&str>, seconds: Option<i64>) -> Result<u64, ApiError> {
    let seconds = seconds.and_then(|seconds| u64::try_from(seconds).ok()).filter(|seconds| TTL_S.contains(seconds));
    let rule = || format!("{param} needs the anchor created_at, and seconds from {} to {}", TTL_S.start(), TTL_S.end());
    seconds.filter(|_| anchor == Some("created_at")).ok_or_else(|| ApiError::invalid(param, rule()))
}
