//! KV tiers in a running cluster: the first token from disk and from a peer, DualPath, the cost of offloading, and reopening a disk.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::{try_join, try_join_all};

use crate::cluster::{Cluster, unique_prompt};
use crate::millload::record::Record;
use crate::report::Row;

const BLOCK_TOKENS: usize = 16;
/// Each node's storage reads in the DualPath comparison.
const READ_RATE: &str = "40MB";
/// Requests at a time there, and the histories that they take turns with. The pools hold little more than those in flight.
const CLIENTS: usize = 6;
const HISTORIES: usize = 18;

/// Measures with one prefill and one decode node; gives each row to `out` when it is known.
///
/// # Errors
/// The cluster does not come up, a request fails, or a history is not found where it should be.
pub async fn measure(model: &Path, (runs, quick): (usize, bool), out: &dyn Fn(Row)) -> Result<()> {
    let tokens = if quick { 400 } else { 4000 };
    from_disk(model, tokens, runs, out).await?;
    from_peer(model, tokens, runs, out).await?;
    for (paths, flags) in [("prefill path", &["--no-dual-path"][..]), ("both paths", &[])] {
        let rates = shared(model, flags, tokens / 4, runs).await?;
        out(Row::new(format!("shared storage at {READ_RATE}/s a node, {} tokens, {paths}, requests/s", tokens / 4), rates));
    }
    for (what, flags) in [("no tier", &[][..]), ("offloading to disk", &["--kv-disk-size", "4GiB"])] {
        out(Row::new(
            format!("inter-token latency beside prefills, {what}, ms"),
            beside_prefills(model, flags, tokens / 8, runs).await?,
        ));
    }
    let gib = if quick { 1 } else { 10 };
    out(Row::new(
        format!("disk of {gib} GiB (sparse records), from kill -9 until indexed again, s"),
        vec![reopen(model, gib).await?],
    ));
    Ok(())
}

fn ttft_ms(record: &Record) -> f64 {
    (record.first_ns - record.sent_ns) as f64 / 1e6
}

/// Asks for a history that must not be computed again.
async fn reused(cluster: &Cluster, history: &[u32]) -> Result<Record> {
    let record = cluster.ask(history, 2).await?;
    let cached = record.cached_tokens.unwrap_or(0) as usize;
    ensure!(cached + BLOCK_TOKENS >= history.len(), "only {cached} of {} tokens were reused", history.len());
    Ok(record)
}

/// Two histories take turns on a pool that holds one.
async fn from_disk(model: &Path, tokens: usize, runs: usize, out: &dyn Fn(Row)) -> Result<()> {
    let blocks = (tokens / BLOCK_TOKENS + 2).to_string();
    let cluster =
        Cluster::start_with(model, "bf16", 1, &["--route", "whole", "--kv-blocks", &blocks, "--kv-disk-size", "4GiB"]).await?;
    let (histories, mut computed, mut loaded) = ([unique_prompt(tokens), unique_prompt(tokens)], Vec::new(), Vec::new());
    for history in &histories {
        computed.push(ttft_ms(&cluster.ask(history, 2).await?));
    }
    let bytes = (tokens / BLOCK_TOKENS - 1) as u64 * fs::metadata(first_record(&cluster.dir())?)?.len();
    let mut fio_rates = Vec::new();
    for history in histories.iter().cycle().take(runs) {
        loaded.push(reused(&cluster, history).await?);
        fio_rates.extend(fio_read(&cluster.dir().join("fio"), bytes).await?);
    }
    out(Row::new(format!("history of {tokens} tokens, recomputed, TTFT, ms"), computed));
    out(Row::new(format!("history of {tokens} tokens, from disk, TTFT, ms"), loaded.iter().map(ttft_ms).collect()));
    let rate = |record: &Record| Some(bytes as f64 / record.server.as_ref()?.queue_us as f64);
    let rates: Vec<f64> = loaded.iter().map(rate).collect::<Option<_>>().context("an answer without its times")?;
    let ratios: Vec<f64> = rates.iter().zip(&fio_rates).map(|(ours, fio)| ours / fio).collect();
    out(Row::new(format!("history of {tokens} tokens, from disk into the pool, MB/s"), rates));
    if ratios.is_empty() {
        eprintln!("fio is not installed, so disk loads are not compared with it");
    } else {
        out(Row::new("fio, the same bytes from one file, MB/s".to_owned(), fio_rates));
        out(Row::new("from disk into the pool / fio".to_owned(), ratios));
    }
    cluster.stop().await
}

/// fio's rate in MB/s for one pass over `file`, with 32 direct reads of 1 MiB in flight. `None` if fio is not installed.
async fn fio_read(file: &Path, bytes: u64) -> Result<Option<f64>> {
    let mut fio = tokio::process::Command::new("fio");
    fio.args(["--name=read", "--rw=read", "--direct=1", "--ioengine=libaio", "--iodepth=32", "--bs=1M", "--output-format=json"]);
    let output = match fio.arg(format!("--size={bytes}")).arg("--filename").arg(file).output().await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        output => output?,
    };
    ensure!(output.status.success(), "fio: {}", String::from_utf8_lossy(&output.stderr));
    let report: serde_json::Value = serde_json::from_slice(&output.stdout).context("fio's report")?;
    Ok(Some(report["jobs"][0]["read"]["bw_bytes"].as_f64().context("fio's read bandwidth")? / 1e6))
}

/// The prefill node forgets a history that the decode node still has.
async fn from_peer(model: &Path, tokens: usize, runs: usize, out: &dyn Fn(Row)) -> Result<()> {
    let cluster = Cluster::start_with(model, "bf16", 1, &["--route", "split"]).await?;
    let (history, mut fetched) = (unique_prompt(tokens), Vec::new());
    cluster.ask(&history, 2).await?;
    for _ in 0..runs {
        cluster.millctl(&["cache", "evict", "--all", "--node", "prefill-1"]).await?;
        cluster.millctl(&["cache", "verify"]).await?; // returns when the index has caught up
        fetched.push(ttft_ms(&reused(&cluster, &history).await?));
    }
    out(Row::new(format!("history of {tokens} tokens, from a peer, TTFT, ms"), fetched));
    cluster.stop().await
}

/// Requests a second whose histories are only on shared storage. Behind a long read queue, nodes compute instead.
async fn shared(model: &Path, more: &[&str], tokens: usize, runs: usize) -> Result<Vec<f64>> {
    let (storage, blocks) = (tempfile::tempdir()?, ((CLIENTS + 1) * (tokens / BLOCK_TOKENS + 2)).to_string());
    let path = storage.path().to_str().context("a temporary directory's name")?;
    let flags = ["--route", "split", "--kv-blocks", &blocks, "--kv-shared", path, "--kv-read-rate", READ_RATE];
    let cluster = Cluster::start_with(model, "bf16", 1, &[&flags, more].concat()).await?;
    let histories: Vec<Vec<u32>> = (0..HISTORIES).map(|_| unique_prompt(tokens)).collect();
    for history in &histories {
        cluster.ask(history, 2).await?;
    }
    let client = async |first: usize| {
        for history in histories.iter().skip(first).step_by(CLIENTS).cycle().take(2 * HISTORIES / CLIENTS) {
            cluster.ask(history, 2).await?;
        }
        anyhow::Ok(())
    };
    let mut rates = Vec::new();
    for _ in 0..runs {
        let began = Instant::now();
        try_join_all((0..CLIENTS).map(client)).await?;
        rates.push(2.0 * HISTORIES as f64 / began.elapsed().as_secs_f64());
    }
    cluster.stop().await.map(|()| rates)
}

/// The mean time between the tokens of an answer while new prompts arrive, whose KV both nodes write.
async fn beside_prefills(model: &Path, flags: &[&str], tokens: usize, runs: usize) -> Result<Vec<f64>> {
    const ANSWER_TOKENS: u32 = 200;
    let cluster = Cluster::start_with(model, "bf16", 1, &[&["--route", "split"], flags].concat()).await?;
    let mut gaps_ms = Vec::new();
    for _ in 0..runs {
        let (short, prompts) = (unique_prompt(BLOCK_TOKENS), [(); 3].map(|()| unique_prompt(tokens)));
        let others = try_join_all(prompts.iter().map(|prompt| cluster.ask(prompt, 2)));
        let (answer, _) = try_join(cluster.ask(&short, ANSWER_TOKENS), others).await?;
        gaps_ms.push((answer.last_ns - answer.first_ns) as f64 / 1e6 / f64::from(ANSWER_TOKENS - 1));
    }
    cluster.stop().await.map(|()| gaps_ms)
}

/// Opening reads names and sizes only, so records without contents cost the same as real ones.
async fn reopen(model: &Path, gib: u64) -> Result<f64> {
    let cluster =
        Cluster::start_with(model, "bf16", 1, &["--route", "whole", "--kv-disk-size", &format!("{}GiB", gib + 1)]).await?;
    cluster.ask(&unique_prompt(4 * BLOCK_TOKENS), 32).await?;
    let record = first_record(&cluster.dir())?;
    let (bytes, tenant) = (fs::metadata(&record)?.len(), record.parent().context("a record's directory")?);
    let blocks = (gib << 30) / bytes;
    for block in 1..=blocks {
        let parent = if block % 256 == 1 { 0 } else { block - 1 };
        File::create(tenant.join(format!("{block:032x}-{parent:032x}.kv")))?.set_len(bytes)?;
    }
    let decode = async || {
        let status = cluster.millctl(&["cluster", "status", "-o", "json"]).await.ok()?;
        let nodes = serde_json::from_slice::<serde_json::Value>(&status).ok()?["nodes"].take();
        nodes.as_array()?.iter().find(|node| node["name"] == "decode-1").cloned()
    };
    let pid = decode().await.context("the decode node's status")?["pid"].to_string();
    ensure!(tokio::process::Command::new("kill").args(["-KILL", &pid]).status().await?.success(), "killing the decode node");
    let began = Instant::now();
    while decode().await.is_none_or(|node| node["blocks"]["cached"].as_u64() < Some(blocks)) {
        ensure!(began.elapsed() < Duration::from_secs(120), "the disk's blocks did not reach the index");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let took = began.elapsed().as_secs_f64();
    cluster.stop().await.map(|()| took)
}

/// A record on the decode node's disk.
fn first_record(cluster: &Path) -> Result<PathBuf> {
    let mut open = vec![cluster.join("kv/decode-1")];
    while let Some(path) = open.pop() {
        if path.extension().is_some_and(|extension| extension == "kv") {
            return Ok(path);
        }
        open.extend(fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()));
    }
    anyhow::bail!("the decode node has written no record")
}
