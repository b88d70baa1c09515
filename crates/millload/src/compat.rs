//! Released functions that take no TLS settings, no plan or no `Retry-After`. Each calls the function that the product uses.
#![allow(deprecated)]

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::sync::watch;

use crate::behavior::Behavior;
use crate::client::body::Writer;
use crate::client::default_model;
use crate::command::execute::{Once, SendArgs, run_plan};
use crate::live::Live;
use crate::plan::{Plan, Planned};
use crate::record::Outcome;
use crate::report::{Report, Results, html};
use crate::retry::{Refusal, Retries};
use crate::run::{Options, Ran, Stop, replay};

/// Runs a plan and makes its figures.
///
/// # Errors
/// The server cannot be found, or the settings make no sense.
pub fn execute(plan: &Arc<Plan>, send: &SendArgs, once: &Once) -> Result<Results> {
    run_plan(plan, send, once, None, Behavior::RELEASED)
}

/// Runs a plan to its end, or until `stop`. Blocks; `started` is set when the clock starts.
///
/// # Errors
/// Threads or sockets cannot be had.
pub fn run(
    plan: &Arc<Plan>,
    options: &Options,
    live: &Arc<Live>,
    stop: &watch::Receiver<Stop>,
    started: &Arc<OnceLock<Instant>>,
) -> Result<Ran> {
    replay(
        plan,
        options,
        &crate::run::Client { tls: None, behavior: Behavior::RELEASED, tenants: Arc::default() },
        live,
        stop,
        started,
    )
}

impl Retries {
    /// The wait before the next try of a request that has had `retries`; `None` if it has ended.
    #[must_use]
    pub fn wait(self, request: &Planned, outcome: &Outcome, retries: u32) -> Option<Duration> {
        if *outcome == Outcome::Status(429) { self.wait_after(request, Refusal::default(), retries) } else { None }
    }
}

impl Results {
    /// Writes the folder's files, without the figures that need the plan.
    ///
    /// # Errors
    /// What the system says.
    pub fn save(&self, dir: &Path) -> Result<()> {
        Report { results: self, served: None, sessions: None, transfers: None, tenants: None }.save(dir)
    }
}

/// The page of a run, without the figures that need the plan.
#[must_use]
pub fn page(results: &Results) -> String {
    html::render(&Report { results, served: None, sessions: None, transfers: None, tenants: None })
}

/// The first model that a server names.
///
/// # Errors
/// It does not answer, or has none.
pub async fn first_model(writer: &Writer) -> Result<String> {
    default_model(writer, None).await
}
