//! A short hand-over alone, and while a long one is under way on the same slow link ([`network::shape`]): how long the client of each waits from
//! the first token to the second. The KV of the long one is at the prefill node already, and only there, so all of it leaves at once; short prompts are
//! computed in next to no time (the checksum engine, with a model's KV), which is enough to hide a short hand-over alone. So beside a long one the link is what both
//! wait for.

use std::path::Path;

use anyhow::Result;
use millload::figures::median;
use millload::network;
use millload::record::Record;

use crate::cluster::{Cluster, unique_prompt};
use crate::exposed::gap_ms;
use crate::report::Row;

/// Speed of the link.
const GBIT: u32 = 1;
/// Tokens of a short prompt, and of a long one.
const SHORT: usize = 128;
const LONG: usize = 8000;

/// Measures `runs` times each. Call it inside a namespace ([`network::inside`]).
///
/// # Errors
/// No namespace, no shaping, or the cluster fails.
pub async fn measure(model: &Path, runs: usize, out: &dyn Fn(Row)) -> Result<()> {
    network::shape(GBIT).await?;
    let cluster = Cluster::start_with(model, "bf16", 1, &["--route", "split", "--checksum-engine", "0"]).await?;
    short(&cluster).await?; // opens the link
    let (mut alone, mut shared, mut long_alone, mut long_shared) = (vec![], vec![], vec![], vec![]);
    for _ in 0..runs {
        alone.push(gap_ms(&short(&cluster).await?));
        long_alone.push(gap_ms(&cluster.ask(&computed(&cluster).await?, 2).await?));
        let (shorts, long) = both(&cluster).await?;
        shared.extend(shorts.iter().map(gap_ms));
        long_shared.push(gap_ms(&long));
    }
    cluster.stop().await?;
    let case = format!("{GBIT} Gb/s, {SHORT} tokens");
    let ratio = shared.iter().map(|gap| gap / median(&alone)).collect();
    out(Row::new(format!("{case} alone, first to second token, ms"), alone));
    out(Row::new(format!("{case} beside {LONG}, first to second token, ms"), shared));
    out(Row::new(format!("{case} beside {LONG} / alone"), ratio));
    let ratio = long_shared.iter().zip(&long_alone).map(|(shared, alone)| shared / alone).collect();
    out(Row::new(format!("{GBIT} Gb/s, {LONG} tokens alone, first to second token, ms"), long_alone));
    out(Row::new(format!("{GBIT} Gb/s, {LONG} tokens beside short ones / alone"), ratio));
    Ok(())
}

async fn short(cluster: &Cluster) -> Result<Record> {
    cluster.ask(&unique_prompt(SHORT), 2).await
}

/// A long prompt whose KV is at the prefill node: an answer of one token leaves it there.
async fn computed(cluster: &Cluster) -> Result<Vec<u32>> {
    let prompt = unique_prompt(LONG);
    cluster.ask(&prompt, 1).await?;
    Ok(prompt)
}

/// Answers to short prompts, one after the other while the KV of a long one was on its way, and the long one's answer.
async fn both(cluster: &Cluster) -> Result<(Vec<Record>, Record)> {
    let prompt = computed(cluster).await?;
    let long = cluster.ask(&prompt, 2);
    tokio::pin!(long);
    let mut shorts = Vec::new();
    let long = loop {
        tokio::select! {
            biased;
            long = &mut long => break long?,
            short = short(cluster) => shorts.push(short?),
        }
    };
    shorts.retain(|short| short.sent_ns > long.first_ns);
    Ok((shorts, long))
}
