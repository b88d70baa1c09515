//! Connects the watchdog of the engine's start to the node's log and its `/readyz`.

use std::process::ExitCode;
use std::time::Duration;

use millrace_model::startup;
use millrace_node::serve::hosts::HostLinks;
use millrace_options::NodeFlags;
use millrace_telemetry::fatal;
use millrace_types::message::Role;

/// Comes before the first call of a GPU's driver. An error has been reported.
pub(crate) fn watch(role: Role, node: &NodeFlags) -> Result<(), ExitCode> {
    let (log, process) = (node.log, format!("{}-node {}", role.as_str(), node.name));
    let report = move |cause: &str| fatal(log, &format!("{process}: {cause}"));
    startup::watch(Duration::from_secs(node.startup_timeout.into()), report.clone()).map_err(|error| {
        report(&format!("a thread for --startup-timeout: {error}"));
        ExitCode::FAILURE
    })
}

/// The engine's start begins, with the search for the model. Call it before [`HostLinks::fetch_model`].
pub(crate) fn begin(links: &HostLinks, node: &NodeFlags) {
    startup::report_phases(links.phase_reporter());
    startup::locate(&node.model);
}
