//! `millctl local status` and `millctl local down`: the local clusters that run, and ending one from elsewhere.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::stop_time;
use crate::api_address::ApiAddress;
use crate::cluster_file::ClusterFile;
use crate::exit::Exit;
use crate::output::{Shape, Wait};
use crate::servers::{Access, LocalServer};
use crate::table::{Column, Page, column, wide};
use crate::{dir_lock, running};

/// Time that a cluster may take to stop, beyond what its nodes take.
const DOWN_WAIT: Duration = Duration::from_secs(30);

#[derive(Args, Clone, Copy, Debug)]
#[command(after_help = "Example:\n  millctl local status")]
pub struct StatusArgs {
    #[command(flatten)]
    shape: Shape,
}

#[derive(Args, Clone, Debug)]
#[command(after_help = "Example:\n  millctl local down --port 8000\n  millctl local down --dir /tmp/cluster")]
pub struct DownArgs {
    #[command(flatten)]
    server: LocalServer,
    /// Print what would be stopped, and stop nothing
    #[arg(long)]
    dry_run: bool,
}

const COLUMNS: &[Column] = &[
    column("DIR", "dir"),
    column("PID", "pid"),
    column("HTTP", "http"),
    column("COORDINATORS", "coordinators"),
    column("NODES", "nodes"),
    wide("MODEL", "model"),
];

/// Lists the local clusters that run, newest first.
pub fn status(args: StatusArgs) -> Result<()> {
    let dirs = running::clusters();
    let running = |dir: PathBuf| {
        let file = ClusterFile::load(&dir).ok()?;
        let http = ApiAddress::of(&dir, &file).map(|api| api.to_string());
        let (coordinators, nodes) = (file.coordinators.iter().filter(|entry| !entry.removed).count(), file.nodes.len());
        Some(json!({
            "dir": dir, "pid": file.pid, "http": http, "model": file.model, "coordinators": coordinators, "nodes": nodes,
        }))
    };
    let answer = json!({"clusters": dirs.into_iter().filter_map(running).collect::<Vec<_>>()});
    args.shape.print(&answer, &Page::new().objects("cluster", "dir", COLUMNS, &answer["clusters"]))
}

/// Asks a local cluster to stop, as its terminal would, and waits until it has.
pub async fn down(args: DownArgs) -> Result<()> {
    let none = || Exit::NotFound.hinted("no local cluster runs", "`millctl local status` lists those that do");
    let dir = args.server.resolve(Access::Change)?.ok_or_else(none)?;
    if let Some(holder) = dir_lock::holder(&dir).filter(|holder| !holder.is_here) {
        let message = format!("the cluster in {} was started on the host {}", dir.display(), holder.host);
        return Err(Exit::Conflict.hinted(message, "run this command there"));
    }
    let file = ClusterFile::load(&dir)?;
    // The lock tells for sure that somebody runs it: a number in a file may have gone to another process.
    let pid = file
        .pid
        .filter(|_| running::runs(&dir))
        .ok_or_else(|| Exit::NotFound.error(format!("no cluster runs in {}", dir.display())))?;
    if args.dry_run {
        println!("would stop the cluster in {} (process {pid})", dir.display());
        return Ok(());
    }
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw).context("the process number in cluster.json")?;
    let nodes_wait = stop_time::of_cluster(&file);
    kill_process(process, Signal::TERM).with_context(|| format!("process {pid}"))?;
    let wait = Wait { wait: true, timeout: (nodes_wait + DOWN_WAIT).as_secs_f64() };
    let stopped = async || Ok(if running::runs(&dir) { Err("its processes are ending".to_owned()) } else { Ok(()) });
    wait.until(&format!("the cluster in {} has not stopped", dir.display()), stopped).await?;
    println!("stopped");
    Ok(())
}
