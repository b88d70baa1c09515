//! Logs: to standard error, as text or JSON lines, filtered by `MILLRACE_LOG`. Standard output stays the program's.
//! [`trace`] describes spans, [`otlp`] exports them and metrics, and [`vllm`] keeps metrics under vLLM's names.
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a test may stop at what it did not expect"))]

pub mod otlp;
pub mod trace;
pub mod vllm;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal, Write};
use std::panic::PanicHookInfo;

use millrace_types::message::FailKind;
use tracing_subscriber::EnvFilter;

/// The environment variable with the filter, in the syntax of `tracing_subscriber::EnvFilter`; `info` without it.
pub(crate) const FILTER_VARIABLE: &str = "MILLRACE_LOG";

/// How a log line looks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// The filter cannot be read, or logging is set up already.
#[derive(Debug, thiserror::Error)]
#[error("logging: {0}")]
pub struct TelemetryError(String);

/// Sets up logging for the process; to be called once, first.
///
/// # Errors
/// [`TelemetryError`] names the filter's mistake.
pub fn init(format: LogFormat) -> Result<(), TelemetryError> {
    let filter = match std::env::var(FILTER_VARIABLE) {
        Ok(text) => EnvFilter::try_new(with_dispatch_rules(&text))
            .map_err(|e| TelemetryError(format!("{FILTER_VARIABLE}={text:?}: {e}")))?,
        Err(_) => EnvFilter::new("info"),
    };
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(io::stderr);
    // A line that cannot be written is lost. The library would say so with `eprintln!`, which panics then.
    let builder = builder.log_internal_errors(false);
    match format {
        LogFormat::Text => builder.with_ansi(io::stderr().is_terminal()).try_init(),
        LogFormat::Json => {
            std::panic::set_hook(Box::new(log_panic));
            builder.json().flatten_event(true).try_init()
        }
    }
    .map_err(|e| TelemetryError(e.to_string()))
}

/// A line on standard error that is no log, with its control characters escaped. It is lost where nobody reads or the disk is
/// full: `eprintln!` would panic.
pub fn tell(line: &str) {
    let _ = writeln!(io::stderr(), "{}", millrace_files::escape::terminal_lines(line));
}

/// Reports the error that ends the process, whatever the filter says and even if [`init`] failed.
pub fn fatal(format: LogFormat, message: &str) {
    match format {
        LogFormat::Text => tell(message),
        LogFormat::Json => unfiltered_json(|| tracing::error!("{message}")),
    }
}

/// Why an attempt can fail on a node, as spans and metrics name it.
pub const CAUSES: [(FailKind, &str); 8] = [
    (FailKind::NoRoom, "no_capacity"),
    (FailKind::PeerLost, "peer_lost"),
    (FailKind::Integrity, "integrity"),
    (FailKind::Deadline, "deadline"),
    (FailKind::Engine, "engine"),
    (FailKind::BadTicket, "rejected"),
    (FailKind::Stopping, "stopping"),
    (FailKind::TooLarge, "too_large"),
];

/// The name of `kind` in [`CAUSES`].
#[must_use]
pub fn cause(kind: FailKind) -> &'static str {
    // These kinds share the label of a wider one.
    let kind = match kind {
        FailKind::ImageMemory => FailKind::TooLarge,
        FailKind::MemoryShortage => FailKind::BadTicket,
        FailKind::FetchFailed => FailKind::PeerLost,
        FailKind::EngineDied => FailKind::Stopping,
        other => other,
    };
    CAUSES.iter().find(|(known, _)| *known == kind).map_or("other", |(_, name)| name)
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string());
    unfiltered_json(|| tracing::error!(thread = std::thread::current().name(), backtrace, "{panic}"));
}

fn unfiltered_json(log: impl FnOnce()) {
    let builder = tracing_subscriber::fmt().with_writer(io::stderr).log_internal_errors(false);
    tracing::subscriber::with_default(builder.json().flatten_event(true).finish(), log);
}

/// The documented log target of placement. Its rules are in another crate, whose modules log under their own paths.
const DISPATCH_TARGET: &str = "coordinator::dispatch";
const DISPATCH_RULES: &str = "millrace_control";

/// Extends a filter so that a directive which covers [`DISPATCH_TARGET`] also covers its rules.
fn with_dispatch_rules(filter: &str) -> String {
    let directives = filter.split(',').map(|text| text.split_at(text.find('=').unwrap_or(text.len())));
    let covering = directives.filter(|(target, _)| !target.is_empty() && DISPATCH_TARGET.starts_with(target));

    // Among directives for one target the last wins, so the user's own go last.
    match covering.max_by_key(|(target, _)| target.len()) {
        Some((_, level)) => format!("{DISPATCH_RULES}{level},{filter}"),
        None => filter.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dispatch_target_covers_its_rules() {
        assert_eq!(with_dispatch_rules("info"), "info");
        assert_eq!(with_dispatch_rules("coordinator::http=debug"), "coordinator::http=debug");

        let filter = "coordinator::dispatch=debug,coordinator=off";
        assert_eq!(with_dispatch_rules(filter), format!("millrace_control=debug,{filter}"));
    }
}
