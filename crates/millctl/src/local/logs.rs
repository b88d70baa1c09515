//! The log files of a launcher's processes: their bound, and the excerpts that the launcher shows.
//!
//! A process writes to its file directly, so that it can log while the launcher is stopped or gone. The file is therefore rotated as by
//! logrotate's `copytruncate`.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A larger log is moved to `NAME.log.1`, which replaces the one before.
const LOG_BYTES_MAX: u64 = 16 << 20;
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Separates the launcher's starts.
const START_LINE: &str = "--- started by millctl ---";
/// Lines of a log that are shown when a process fails.
const TAIL_LINES: usize = 15;
/// Bytes at the end of a log that are searched for them.
const TAIL_BYTES: u64 = 16 << 10;
/// A node logs what it finds of its device, its pools and its model in this crate, and under these targets.
const ENGINE_CRATE: &str = "millrace_model";
const SETUP_TARGETS: [&str; 2] = ["millrace_node::serve:", "millrace_node::serve::warnings:"];

/// Ends the part of `log` that earlier starts wrote.
pub(crate) fn mark_start(log: &Path) -> io::Result<()> {
    let mut file = File::options().append(true).open(log)?;
    writeln!(file, "\n{START_LINE}")
}

/// Rotates `log` whenever it is too large. Never returns.
pub(crate) async fn keep_bounded(log: PathBuf) {
    loop {
        let path = log.clone();
        // A log that cannot be rotated now is tried again.
        let _ = tokio::task::spawn_blocking(move || rotate(&path, LOG_BYTES_MAX)).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn rotate(log: &Path, bytes_max: u64) -> io::Result<()> {
    let bytes = log.metadata()?.len();
    if bytes <= bytes_max {
        return Ok(());
    }
    let mut file = File::options().read(true).write(true).open(log)?;
    file.seek(SeekFrom::Start(bytes - bytes_max))?;
    let mut older = log.as_os_str().to_owned();
    older.push(".1");
    // The margin takes what the process writes meanwhile.
    let copied = crate::private::create(Path::new(&older))
        .and_then(|mut older| io::copy(&mut (&file).take(bytes_max + bytes_max / 16), &mut older));
    // On a full disk the copy fails, and the space is needed all the more.
    file.set_len(0)?;
    copied.map(drop)
}

/// The last lines that a process has logged since the launcher started, indented; empty when there are none.
pub fn log_tail(log: &Path) -> String {
    let read = || {
        let mut file = File::open(log)?;
        let from = file.metadata()?.len().saturating_sub(TAIL_BYTES);
        file.seek(SeekFrom::Start(from))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok::<_, io::Error>(String::from_utf8_lossy(&bytes).into_owned())
    };
    let text = read().unwrap_or_default();
    let lines: Vec<&str> = text.lines().rev().take_while(|line| *line != START_LINE).take(TAIL_LINES).collect();
    lines.iter().rev().flat_map(|line| ["\n    ", line]).collect()
}

/// A node's warnings about its setup since the launcher started, each once.
pub(crate) fn setup_warnings(log: &Path) -> Vec<String> {
    let bytes = std::fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let mut warnings = Vec::new();
    for line in text.rsplit(START_LINE).next().unwrap_or_default().lines() {
        let Some((target, warning)) = line.split_once(" WARN ").and_then(|(_, rest)| rest.split_once(' ')) else { continue };
        let is_of_setup = target.starts_with(ENGINE_CRATE) || SETUP_TARGETS.contains(&target);
        if is_of_setup && !warnings.iter().any(|known| known == warning) {
            warnings.push(warning.to_owned());
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_is_rotated_under_its_writer_and_its_tail_is_of_this_start() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node.log");
        let mut writer = File::options().create(true).append(true).open(&log).unwrap();
        write!(writer, "cut off").unwrap();
        mark_start(&log).unwrap();
        assert_eq!(log_tail(&log), "");
        writeln!(writer, "first\nsecond").unwrap();
        rotate(&log, 1000).unwrap();
        assert_eq!(log_tail(&log), "\n    first\n    second");
        rotate(&log, 7).unwrap();
        writeln!(writer, "third").unwrap();
        assert_eq!(std::fs::read_to_string(dir.path().join("node.log.1")).unwrap(), "second\n");
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "third\n");
    }
}
