//! The download of one file: resumption, verification and progress.

use std::fs;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::time::{Duration, Instant};

use super::client::{Client, causes};
use super::commit::{HubFile, Lfs};
use super::partial::Partial;
use super::{Event, HubError, HubErrorKind, Progress, Result};

/// A download fails after this many consecutive attempts without progress.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const BUFFER_BYTES: usize = 1 << 20;
/// `huggingface_hub` says that the Hub serves larger files only through its Xet protocol.
const HTTP_BYTES_MAX: u64 = 50_000_000_000;

/// One file to download.
pub(super) struct Download<'a> {
    pub(super) client: &'a Client<'a>,
    /// Its URL after the endpoint.
    pub(super) path: String,
    pub(super) file: HubFile,
    pub(super) progress: Progress<'a>,
    pub(super) observer: Option<fn(Event<'_>)>,
}

impl Download<'_> {
    /// Continues a partial file that is named after `partial`, verifies it, and renames it to `complete`. Other processes may do the
    /// same at the same time.
    pub(super) fn save(&self, partial: &Path, complete: &Path) -> Result<()> {
        let mut partial = Partial::open(partial, self.file.size.unwrap_or(u64::MAX)).map_err(HubError::io(partial))?;
        if self.observer.is_none() {
            (self.progress)(&format!("downloading {}", self.file.name));
        }
        let saved = self.retry(&mut partial, complete).inspect(|()| partial.remove_all());
        self.observe(Event::Ended { complete: saved.is_ok() });
        saved.map_err(|error| self.explain(error))
    }

    fn retry(&self, partial: &mut Partial, complete: &Path) -> Result<()> {
        let (mut failures, mut best_bytes) = (0, 0);
        while let Err(error) = self.resume(partial).and_then(|()| self.finish(partial, complete)) {
            if self.file.is_at(complete) {
                break;
            }
            failures = if partial.bytes() > best_bytes { 0 } else { failures + 1 };
            best_bytes = best_bytes.max(partial.bytes());
            if failures == ATTEMPTS_MAX || error.kind != HubErrorKind::Failed || error.is_final {
                return Err(error);
            }
            partial.renew().map_err(HubError::io(complete))?;
            (self.progress)(&format!("{}: {error}; resuming at {} bytes", self.file.name, partial.bytes()));
            std::thread::sleep(RETRY_DELAY * failures);
        }
        Ok(())
    }

    fn resume(&self, partial: &mut Partial) -> Result<()> {
        // One byte back, so that the range is valid even if the file is already complete.
        let offset_bytes = partial.bytes().saturating_sub(1);
        // Before the request, which would time out while a large file is read.
        partial.hash_up_to(offset_bytes).map_err(HubError::io(partial.path()))?;
        let response = self.client.get(&self.path, offset_bytes)?;
        partial.rewind(if response.status() == 206 { offset_bytes } else { 0 });
        let total_bytes = response.content_length().map(|rest| partial.bytes().saturating_add(rest)).or(self.file.size);
        self.observe(Event::Started { file: &self.file.name, bytes: partial.bytes(), total_bytes });
        self.copy(response, partial, total_bytes).map_err(|error| causes(&error))
    }

    fn copy(&self, body: impl Read, partial: &mut Partial, total_bytes: Option<u64>) -> io::Result<()> {
        let (mut body, mut told) = (BufReader::with_capacity(BUFFER_BYTES, body), (Instant::now(), partial.bytes()));
        while !body.fill_buf()?.is_empty() {
            partial.write(body.buffer())?;
            body.consume(body.buffer().len());
            self.observe(Event::Received { bytes: partial.bytes() });
            if self.observer.is_none() && told.0.elapsed() >= PROGRESS_INTERVAL {
                let bytes_per_s = (partial.bytes() - told.1) as f64 / told.0.elapsed().as_secs_f64();
                (self.progress)(&format!("{}: {}", self.file.name, progress_text(partial.bytes(), total_bytes, bytes_per_s)));
                told = (Instant::now(), partial.bytes());
            }
        }
        Ok(())
    }

    fn finish(&self, partial: &mut Partial, complete: &Path) -> Result<()> {
        self.observe(Event::Verifying);
        let path = &partial.path().to_owned();
        if let Some(mismatch) = partial.flush().and_then(|()| self.mismatch(partial)).map_err(HubError::io(path))? {
            fs::remove_file(path).map_err(HubError::io(path))?;
            return Err(HubError::failed(mismatch).finally());
        }
        fs::rename(path, complete).map_err(HubError::io(complete))
    }

    /// How the file differs from what the Hub lists.
    fn mismatch(&self, partial: &mut Partial) -> io::Result<Option<String>> {
        let bytes = partial.bytes();
        if let Some(size) = self.file.size.filter(|&size| size != bytes) {
            return Ok(Some(format!("received {bytes} bytes, expected {size}")));
        }
        let Some(Lfs { sha256 }) = &self.file.lfs else { return Ok(None) };
        let found = partial.sha256()?;
        Ok((found != *sha256).then(|| format!("SHA-256 is {found}, expected {sha256}")))
    }

    fn explain(&self, error: HubError) -> HubError {
        let Some(bytes) = self.file.size.filter(|bytes| *bytes > HTTP_BYTES_MAX) else { return error };
        let cure =
            "the Hub may serve files over 50 GB only through Xet: fetch the model with `hf download`, which fills the same cache";
        HubError::new(error.kind, format_args!("{error}; the file has {:.1} GB, and {cure}", bytes as f64 / 1e9))
    }

    fn observe(&self, event: Event<'_>) {
        if let Some(observer) = self.observer {
            observer(event);
        }
    }
}

fn progress_text(bytes: u64, total_bytes: Option<u64>, bytes_per_s: f64) -> String {
    let (mib, rate) = (bytes >> 20, format!("{:.1} MiB/s", bytes_per_s / f64::from(1 << 20)));
    let Some(total_bytes) = total_bytes else { return format!("{mib} MiB, {rate}") };
    let left_secs = (total_bytes.saturating_sub(bytes) as f64 / bytes_per_s.max(1.0)).ceil() as u64;
    let left = match left_secs {
        ..3600 => format!("{}:{:02}", left_secs / 60, left_secs % 60),
        _ => format!("{} h {} min", left_secs / 3600, left_secs / 60 % 60),
    };
    format!("{mib} of {} MiB, {rate}, {left} left", total_bytes >> 20)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_line_has_the_rate_and_the_remaining_time() {
        assert_eq!(progress_text(10 << 20, Some(260 << 20), 2.0 * f64::from(1 << 20)), "10 of 260 MiB, 2.0 MiB/s, 2:05 left");
        assert!(progress_text(0, Some(21_438 << 20), f64::from(1 << 20)).ends_with("5 h 57 min left"));
        assert_eq!(progress_text(3 << 20, None, 0.0), "3 MiB, 0.0 MiB/s");
    }
}
