//! Shows model downloads on stderr: a bar for each file on a terminal, plain lines elsewhere.

use std::cell::RefCell;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use millrace_checkpoint::hub::{Event, Files, Hub, HubError};
use millrace_telemetry as telemetry;

const RUNNING: &str = "{prefix:<32!} {wide_bar} {bytes:>10} / {total_bytes:<10} {bytes_per_sec:>12} {eta:>3} left";
const RUNNING_WITHOUT_SIZE: &str = "{prefix:<32!} {bytes:>10} {bytes_per_sec:>12}";
const VERIFYING: &str = "{prefix:<32} {bytes:>10} verifying";
/// Rate and remaining time are redrawn this often, also while no data arrives.
const TICK: Duration = Duration::from_millis(200);

/// A process has one terminal.
static BARS: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

thread_local! {
    /// The bar of the file that this thread is downloading.
    static BAR: RefCell<Option<ProgressBar>> = const { RefCell::new(None) };
}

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

/// Prints a line above the bars.
pub(crate) fn tell(line: &str) {
    BARS.suspend(|| telemetry::tell(line));
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the templates are valid")
}

fn draw(event: Event<'_>) {
    BAR.with_borrow_mut(|shown| update(shown, event));
}

fn update(shown: &mut Option<ProgressBar>, event: Event<'_>) {
    match (event, &*shown) {
        (Event::Started { file, bytes, total_bytes, .. }, old) => {
            old.iter().for_each(ProgressBar::finish_and_clear);
            let bar = BARS.add(total_bytes.map_or_else(ProgressBar::no_length, ProgressBar::new));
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
            tell(&line);
        }
        _ => {}
    }
}
