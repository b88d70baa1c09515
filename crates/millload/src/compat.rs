//! Released functions that take no TLS settings or no plan. Each calls the function that the product uses.
#![allow(deprecated)]

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use anyhow::Result;
use tokio::sync::watch;

use crate::client::body::Writer;
use crate::client::default_model;
use crate::command::execute::{Once, SendArgs, run_plan_with};
use crate::live::Live;
use crate::plan::Plan;
use crate::report::{Report, Results, html};
use crate::retry::Retries;
use crate::run::{Options, Ran, Stop, replay};

/// Runs a plan and makes its figures.
///
/// # Errors
/// The server cannot be found, or the settings make no sense.
pub fn execute(plan: &Arc<Plan>, send: &SendArgs, once: &Once) -> Result<Results> {
    run_plan_with(plan, send, once, None, Retries::NONE)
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
    replay(plan, options, &crate::run::Client { tls: None, retries: Retries::NONE }, live, stop, started)
}

impl Results {
    /// Writes the folder's files, without the figures that need the plan.
    ///
    /// # Errors
    /// What the system says.
    pub fn save(&self, dir: &Path) -> Result<()> {
        Report { results: self, served: None, sessions: None }.save(dir)
    }
}

/// The page of a run, without the figures that need the plan.
#[must_use]
pub fn page(results: &Results) -> String {
    html::render(&Report { results, served: None, sessions: None })
}

/// The first model that a server names.
///
/// # Errors
/// It does not answer, or has none.
pub async fn first_model(writer: &Writer) -> Result<String> {
    default_model(writer, None).await
}
