//! Work that outlives its client: batches and background responses. [`millrace_control::jobs`] says how a gateway comes to own one.
//!
//! `runner` finds and starts jobs, `markers` names them in the store, and `log` holds their results so far. `staging` copies a batch's
//! lines, `batch` runs them, and `openai` and `anthropic` have the two Batch APIs. `background` runs one response.
//!
//! A job sends its requests to its own gateway, as the caller that created it. So they meet the limits, the queue and the bill of any
//! other request.

pub(super) mod anthropic;
pub(super) mod background;
mod batch;
mod log;
mod markers;
pub(super) mod openai;
mod runner;
mod staging;

use std::time::Duration;

use millrace_control::jobs::Ending;
use serde::{Deserialize, Serialize};

pub(in crate::http) use self::runner::{Jobs, supervise};
use super::objects::UNAVAILABLE;
use crate::http::error::ApiError;
use crate::tenant::Identity;

/// The time that a job may take.
const WINDOW_S: u64 = 24 * 3600;
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What the `meta` of a job holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Job<Spec, Outcome> {
    creator: Identity,
    spec: Spec,
    end: Option<End<Outcome>>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct End<Outcome> {
    ending: Ending,
    at_s: u64,
    cancelled_s: Option<u64>,
    /// The error says what the store has lost.
    outcome: Result<Outcome, String>,
}

/// Why a gateway leaves a job before its end.
#[derive(Debug)]
enum Halt {
    /// Another gateway has it.
    Lost,
    /// It has ended elsewhere, or was deleted.
    Over,
    /// This gateway stops.
    Stopped,
    /// The store has lost a part of it.
    Broken(String),
}

/// Repeats a call while the store is unavailable.
async fn persist<T, Call: Future<Output = Result<T, ApiError>>>(mut call: impl FnMut() -> Call) -> Result<T, Halt> {
    loop {
        match call().await {
            Err(error) if error.code == UNAVAILABLE => tokio::time::sleep(STORE_RETRY_INTERVAL).await,
            done => return done.map_err(|error| Halt::Broken(error.message)),
        }
    }
}
