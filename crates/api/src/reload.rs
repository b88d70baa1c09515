//! A value parsed from files that may change while the process runs.
//!
//! The files are polled, which also detects the symlink swap that updates a Kubernetes Secret volume.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Parses the files now, and again when they change, until all receivers are dropped. Only the first parse can fail: after that, an
/// error is logged once and the last good value stays in use. `what` names the files in errors and logs.
pub(crate) async fn watch<T: Send + Sync + 'static, const N: usize>(
    what: String,
    paths: [PathBuf; N],
    parse: fn(&[Vec<u8>; N]) -> Result<T>,
) -> Result<watch::Receiver<T>> {
    let mut used = read(&paths).await.context(what.clone())?;
    let (sender, receiver) = watch::channel(parse(&used).context(what.clone())?);
    tokio::spawn(async move {
        let mut last_error = None;
        while !sender.is_closed() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reloaded = read(&paths).await.and_then(|contents| {
                if contents != used {
                    sender.send_replace(parse(&contents)?);
                    used = contents;
                    tracing::info!(what, "reloaded");
                }
                Ok(())
            });
            let error = reloaded.err().map(|error| format!("{error:#}"));
            if error.is_some() && error != last_error {
                tracing::warn!(what, error, "reload failed; the previous contents stay in use");
            }
            last_error = error;
        }
    });
    Ok(receiver)
}

async fn read<const N: usize>(paths: &[PathBuf; N]) -> Result<[Vec<u8>; N]> {
    let mut contents = [const { Vec::new() }; N];
    for (path, content) in paths.iter().zip(&mut contents) {
        *content = tokio::fs::read(path).await.with_context(|| format!("cannot read {}", path.display()))?;
    }
    Ok(contents)
}
