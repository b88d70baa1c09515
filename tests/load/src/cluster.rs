//! One prefill and one decode node for the time of a measurement, asked as the load harness asks.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use millload::client::body::Writer;
use millload::client::pool::{IDLE_MAX, Pool};
use millload::client::{Answer, Listening, completions, exchange};
use millload::local::Local;
use millload::record::{Record, ServerTimes};

/// Token ids of prompts: in the middle of any real vocabulary, where no id is special.
const IDS: (u32, u32) = (1_000, 30_000);

/// A running cluster.
pub struct Cluster {
    local: Local,
    writer: Writer,
    pool: Pool,
    started: Instant,
}

impl Cluster {
    /// One prefill node, one decode node and `coordinators` replicas of `model`.
    ///
    /// # Errors
    /// It does not come up; what it said is in the error.
    pub async fn start(model: &Path, dtype: &str, coordinators: u16) -> Result<Self> {
        Self::start_with(model, dtype, coordinators, &[]).await
    }

    /// [`Self::start`] with further arguments.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub async fn start_with(model: &Path, dtype: &str, coordinators: u16, further: &[&str]) -> Result<Self> {
        let replicas = coordinators.to_string();
        let mut arguments: Vec<OsString> =
            ["--coordinators", &replicas, "--prefill", "1", "--decode", "1", "--dtype", dtype, "--model"].map(Into::into).into();
        arguments.push(model.into());
        arguments.extend(further.iter().map(Into::into));
        let local = Local::start(arguments).await?;
        let writer = completions(local.url()).await?;
        let pool = Pool::new(&writer.target, IDLE_MAX);
        Ok(Self { local, writer, pool, started: Instant::now() })
    }

    /// Asks for exactly `max_tokens` tokens after a prompt. The record's times count from the cluster's start.
    ///
    /// # Errors
    /// The whole answer did not come.
    pub async fn ask(&self, prompt: &[u32], max_tokens: u32) -> Result<Record> {
        let how = Listening { started: self.started, keep_gaps: false, tokens: max_tokens };
        let request = self.writer.request(self.writer.completion(prompt, max_tokens), "", 1)?;
        let mut record = Record { sent_ns: how.now_ns(), ..Record::default() };
        record.outcome = exchange(&self.pool, request, how, &mut record, &mut Answer::default()).await;
        ensure!(record.ok(), "a prompt of {} tokens: {}", prompt.len(), record.outcome.word());
        Ok(record)
    }

    /// Where the cluster's time went for a prompt of `tokens` tokens that nobody sent before, and an answer of exactly `max_tokens`.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn times(&self, tokens: usize, max_tokens: u32) -> Result<ServerTimes> {
        self.ask(&unique_prompt(tokens), max_tokens).await?.server.context("an answer without its times")
    }

    /// Its folder.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.local.dir()
    }

    /// Runs `millctl` on it, and returns the standard output.
    ///
    /// # Errors
    /// The command fails.
    pub async fn millctl(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let mut command = tokio::process::Command::new(std::env::current_exe()?.with_file_name("millctl"));
        let output = command.args(arguments).arg("--dir").arg(self.dir()).output().await?;
        ensure!(output.status.success(), "millctl {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(output.stdout)
    }

    /// Stops it and waits until nothing of it is left.
    ///
    /// # Errors
    /// It cannot be waited for.
    pub async fn stop(self) -> Result<()> {
        self.local.stop().await
    }
}

/// A prompt whose first block is like no other's.
#[must_use]
pub fn unique_prompt(tokens: usize) -> Vec<u32> {
    static NEXT: AtomicU32 = AtomicU32::new(1);
    let seed = NEXT.fetch_add(1, Ordering::Relaxed);
    (0..tokens as u32).map(|i| IDS.0 + (i.wrapping_mul(7919) ^ seed.wrapping_mul(104_729)) % (IDS.1 - IDS.0)).collect()
}
