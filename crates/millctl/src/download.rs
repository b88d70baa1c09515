//! Shows model downloads on stderr: a bar on a terminal, plain lines elsewhere.

use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use millrace_checkpoint::hub::{Event, Files, Hub, HubError};
use millrace_net::telemetry;

const RUNNING: &str = "{prefix:<32!} {wide_bar} {bytes:>10} / {total_bytes:<10} {bytes_per_sec:>12} {eta:>3} left";
const RUNNING_WITHOUT_SIZE: &str = "{prefix:<32!} {bytes:>10} {bytes_per_sec:>12}";
const VERIFYING: &str = "{prefix:<32} {bytes:>10} verifying";
/// Rate and remaining time are redrawn this often, also while no data arrives.
const TICK: Duration = Duration::from_millis(200);

/// The bar of the file that is being downloaded. A process has one terminal.
static BAR: Mutex<Option<ProgressBar>> = Mutex::new(None);

/// The local path of a model argument, after downloading it if it is a Hugging Face id.
pub(crate) fn resolve(model: &Path, files: Files) -> Result<PathBuf, HubError> {
    hub().resolve(model, files, &tell)
}

/// The Hub of the environment. Give its functions [`tell`].
pub(crate) fn hub() -> Hub {
    let mut hub = Hub::from_env();
    let draws = io::stderr().is_terminal() && std::env::var_os("TERM").is_some_and(|term| term != "dumb");
    let disabled = std::env::var("HF_HUB_DISABLE_PROGRESS_BARS").unwrap_or_default().to_ascii_lowercase();
    hub.observer = (draws && !["1", "on", "yes", "true"].contains(&disabled.as_str())).then_some(draw);
    hub.notify = Some(tell);
    hub
}

/// Prints a line above the bar.
pub(crate) fn tell(line: &str) {
    match &*bar() {
        Some(bar) => bar.suspend(|| telemetry::tell(line)),
        None => telemetry::tell(line),
    }
}

fn bar() -> MutexGuard<'static, Option<ProgressBar>> {
    BAR.lock().unwrap_or_else(PoisonError::into_inner)
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid")
}

fn draw(event: Event<'_>) {
    let mut shown = bar();
    match (event, &*shown) {
        (Event::Started { file, bytes, total_bytes, .. }, old) => {
            old.iter().for_each(ProgressBar::finish_and_clear);
            let bar = total_bytes.map_or_else(ProgressBar::no_length, ProgressBar::new);
            let template = if total_bytes.is_some() { RUNNING } else { RUNNING_WITHOUT_SIZE };
            let bar = bar.with_style(style(template)).with_prefix(file.to_owned()).with_position(bytes);
            // What an earlier attempt fetched does not count for the rate.
            bar.reset_eta();
            bar.tick();
            bar.enable_steady_tick(TICK);
            *shown = Some(bar);
        }
        (Event::Received { bytes, .. }, Some(bar)) => bar.set_position(bytes),
        (Event::Verifying, Some(bar)) => {
            bar.set_style(style(VERIFYING));
            bar.tick();
        }
        (Event::Ended { complete, .. }, Some(bar)) => {
            let line = format!(
                "{:<32} {:>10} {}",
                bar.prefix(),
                indicatif::HumanBytes(bar.position()).to_string(),
                if complete { "done" } else { "failed" }
            );
            bar.finish_and_clear();
            *shown = None;
            telemetry::tell(&line);
        }
        _ => {}
    }
}
