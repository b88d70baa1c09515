//! KV tiers in a running cluster: the first token beside a load, from disk and from a peer, DualPath, and the cost of offloading.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use futures_util::future::{try_join, try_join_all};
use millload::record::Record;

use crate::cluster::{Cluster, unique_prompt};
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
    beside_load(model, tokens, runs, out).await?;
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

    for history in histories.iter().cycle().take(runs) {
        loaded.push(reused(&cluster, history).await?);
    }
    out(Row::new(format!("history of {tokens} tokens, recomputed, TTFT, ms"), computed));
    out(Row::new(format!("history of {tokens} tokens, from disk, TTFT, ms"), loaded.iter().map(ttft_ms).collect()));
    cluster.stop().await
}

/// A turn whose history is on a disk that takes as long as its new tokens do, where overlapping them matters most.
async fn beside_load(model: &Path, tokens: usize, runs: usize, out: &dyn Fn(Row)) -> Result<()> {
    let (history, new_tokens) = (unique_prompt(tokens), tokens / 8);
    let turn = async |cluster: &Cluster| {
        let record = cluster.ask(&[history.clone(), unique_prompt(new_tokens)].concat(), 2).await?;
        ensure!(record.cached_tokens.unwrap_or(0) as usize + BLOCK_TOKENS >= tokens, "the history was computed again");
        Ok(ttft_ms(&record))
    };
    let blocks = ((tokens + new_tokens) / BLOCK_TOKENS + 2).to_string();
    let flags = ["--route", "whole", "--kv-blocks", &blocks, "--kv-disk-size", "8GiB"];
    let cluster = Cluster::start_with(model, "bf16", 1, &flags).await?;
    cluster.ask(&history, 2).await?;
    let seconds = turn(&cluster).await? / 1e3;
    let mut show = tokio::process::Command::new(std::env::current_exe()?.with_file_name("millctl"));
    let shown = show.args(["model", "show", "--kv-dtype=bf16", "-ojson"]).arg(model).output().await?;
    let shown: serde_json::Value = serde_json::from_slice(&shown.stdout).context("millctl model show")?;
    let own = shown["kv"].as_array().into_iter().flatten().find(|kv| kv["own"] == true);
    let bytes = own.and_then(|kv| kv["block_bytes"].as_f64()).context("the size of a block")? * (tokens / BLOCK_TOKENS) as f64;
    cluster.stop().await?;

    let rate = ((bytes / seconds) as u64).to_string();
    let cluster = Cluster::start_with(model, "bf16", 1, &[&flags[..], &["--kv-read-rate", &rate]].concat()).await?;
    let (other, mut times) = (unique_prompt(tokens + new_tokens), [(); 4].map(|()| Vec::new()));
    cluster.ask(&history, 2).await?;
    for _ in 0..runs {
        cluster.ask(&other, 2).await?;
        let load_ms = ttft_ms(&reused(&cluster, &history).await?);
        let compute_ms = turn(&cluster).await?;
        cluster.ask(&other, 2).await?;
        let both_ms = turn(&cluster).await?;
        let figures = [load_ms, compute_ms, both_ms, both_ms / load_ms.max(compute_ms)];
        times.iter_mut().zip(figures).for_each(|(times, figure)| times.push(figure));
    }
    for (what, figures) in ["load alone, ms", "compute alone, ms", "TTFT, ms", "TTFT / the longer"].into_iter().zip(times) {
        out(Row::new(format!("{new_tokens} new tokens on {tokens} from a throttled disk, {what}"), figures));
    }
    cluster.stop().await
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

/// Requests a second whose histories are only on shared storage.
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
