//! `millctl snapshot`: saves the replicated state to a file, shows what is in one, and begins a new cluster from one.
//!
//! `save` asks any replica; the others work on files alone, with no cluster in reach.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Subcommand;
use data_encoding::HEXLOWER;
use millrace_admin::Request;
use millrace_admin::snapshot::{Opened, Piece, SnapshotRequest};
use millrace_cluster::cluster::Cluster;
use serde_json::{Value, json};

use super::context::Which;
use super::exit::Exit;
use super::output::{Line, Shape};
use super::table::{Column, Page, column, state, yes_no};
use crate::saved::{self, Head, Writer};
use millrace_log::{self as raft, RaftConfig};

#[derive(Subcommand, Debug)]
pub enum Snapshot {
    /// Save the state of the cluster to a file
    #[command(after_help = "Example:\n  millctl snapshot save state.mr")]
    Save {
        /// The file, which must not exist; - for standard output
        file: PathBuf,
        #[command(flatten)]
        which: Which,
        #[command(flatten)]
        shape: Shape,
    },
    /// Show the contents of a snapshot; needs no cluster
    #[command(after_help = "Example:\n  millctl snapshot inspect state.mr -o json")]
    Inspect {
        /// The file
        file: PathBuf,
        #[command(flatten)]
        shape: Shape,
    },
    /// Create the directory of a new cluster's replica from a snapshot; needs no cluster
    ///
    /// Run it once for each member, with the same file and members, and start the replicas with these folders. Replicas of the old cluster must
    /// not be started again. Nodes rejoin and report their caches again.
    #[command(after_help = "Example:\n  millctl snapshot restore state.mr --dir log-1 --id 1 --members 1,2,3")]
    Restore {
        /// The file
        file: PathBuf,
        /// The directory to create: the replica's --dir
        #[arg(long)]
        dir: PathBuf,
        /// The replica's id
        #[arg(long, default_value_t = 1)]
        id: u64,
        /// Ids of all replicas of the new cluster [default: only this one]
        #[arg(long, value_delimiter = ',')]
        members: Vec<u64>,
        #[command(flatten)]
        shape: Shape,
    },
}

/// The file name that stands for standard output.
const STDOUT: &str = "-";

pub async fn run(command: Snapshot) -> Result<()> {
    match command {
        Snapshot::Save { file, which, shape } => {
            let head = Line::with(&which, async |line| save(line, &file).await).await?;
            let mut answer = json!(head);
            answer["file"] = json!(file.display().to_string());
            let Head { cluster, replica, applied, bytes, fresh } = head;
            let vouched = if fresh { "" } else { "   (not confirmed by a quorum: changes may be missing)" };
            let page = Page::new().line(format_args!(
                "{}: cluster {cluster} at entry {applied}, {bytes} bytes, from {replica}{vouched}",
                file.display()
            ));
            if file == Path::new(STDOUT) {
                eprint!("{}", page.render(false, false));
                return Ok(());
            }
            shape.print(&answer, &page)
        }
        Snapshot::Inspect { file, shape } => {
            let (head, cluster) = saved::read(&file)?;
            let (answer, page) = inspect(&head, &cluster);
            shape.print(&answer, &page)
        }
        Snapshot::Restore { file, dir, id, members, shape } => {
            let members = if members.is_empty() { vec![id] } else { members };
            let (cluster, applied) = restore(&file, &dir, id, members.clone())?;
            let dir = dir.display().to_string();
            let page =
                Page::new().line(format_args!("{dir}: replica {id} of {members:?}, cluster {cluster}, begins at entry {applied}"));
            shape.print(&json!({"dir": dir, "cluster": cluster, "id": id, "members": members, "applied": applied}), &page)
        }
    }
}

async fn save(line: &mut Line, file: &Path) -> Result<Head> {
    let to_stdout = file == Path::new(STDOUT);
    if !to_stdout && file.exists() {
        return Err(Exit::Conflict.error(format!("{} exists already", file.display())));
    }
    let Opened { id, cluster, replica, applied, fresh, bytes } = line.ask(&Request::Snapshot(SnapshotRequest::Open)).await?;
    let head = Head { cluster, replica, applied, fresh, bytes };
    let mut writer = if to_stdout { Writer::to_stdout(&head) } else { Writer::create(file, &head) }?;
    let mut offset = 0;
    while offset < head.bytes {
        let Piece { data } = line.ask(&Request::Snapshot(SnapshotRequest::Read { id, offset })).await?;
        let piece = HEXLOWER.decode(data.as_bytes()).ok().filter(|piece| !piece.is_empty()).context("an invalid chunk")?;
        writer.push(&piece)?;
        offset += piece.len() as u64;
    }
    writer.finish()?;
    // It would be forgotten by itself.
    let _ = line.ask::<()>(&Request::Snapshot(SnapshotRequest::Close { id })).await;
    Ok(head)
}

/// Makes the folder; gives the cluster's name and the last entry in the state.
fn restore(file: &Path, dir: &Path, id: u64, members: Vec<u64>) -> Result<(String, u64)> {
    let (head, mut cluster) = saved::read(file)?;
    cluster.refound();
    let taken = dir.exists() && !raft::is_vacant(dir).unwrap_or(false);
    if taken {
        return Err(Exit::Conflict.error(format!("{} exists and is not an empty folder", dir.display())));
    }
    let (config, applied) = (RaftConfig::new(id, members, dir.to_owned(), head.cluster.as_str()), cluster.applied());
    raft::found(config, applied, &cluster.snapshot()).with_context(|| dir.display().to_string())?;
    Ok((head.cluster, applied))
}

const SETTINGS: &[Column] = &[column("SETTING", "0"), column("VALUE", "1")];

const NODES: &[Column] = &[
    column("NODE", "name"),
    column("KIND", "kind"),
    column("STATE", "state").by(state),
    column("CORDONED", "cordoned").by(yes_no),
    column("EPOCH", "epoch"),
    column("BLOCKS", "blocks"),
];

/// What a file holds. Keys are not shown.
fn inspect(Head { cluster: name, replica, applied, bytes, fresh }: &Head, cluster: &Cluster) -> (Value, Page) {
    let node = |node: &millrace_cluster::cluster::Node| {
        let blocks = cluster.holders().tally(node.node).map_or(0, |tally| tally.blocks);
        json!({
            "name": node.name, "kind": node.role.as_str(), "state": node.state.as_str(), "cordoned": node.cordoned,
            "epoch": node.epoch.0, "blocks": blocks,
        })
    };
    let nodes: Vec<Value> = cluster.nodes().map(node).collect();
    let settings: Vec<Value> = cluster.config().changed().map(|(spec, value)| json!([spec.key, spec.show(value)])).collect();
    let tenants: Vec<&str> = cluster.policy().tenants().map(|(name, _)| name).collect();
    let replicas: Vec<u64> = cluster.replicas().map(|(id, _)| id.0).collect();
    let (model, log_time_s) = (cluster.model().map(|model| &model.name), cluster.now_us() / 1_000_000);
    let (blocks, pins) = (cluster.holders().blocks(), cluster.policy().pins().count());
    let answer = json!({
        "cluster": name, "replica": replica, "applied": applied, "bytes": bytes, "fresh": fresh, "log_time_s": log_time_s, "model": model,
        "blocks": blocks, "pins": pins, "tenants": tenants, "settings": settings, "nodes": nodes, "replicas": replicas,
    });
    let (model, vouched) = (model.map_or("-", String::as_str), if *fresh { "by a quorum" } else { "by nobody" });
    let page = Page::new()
        .line(format_args!("cluster {name}   entry {applied}   from {replica}, confirmed by a quorum: {vouched}   {bytes} bytes"))
        .line(format_args!("model {model}   log time {log_time_s} s   blocks {blocks}   pins {pins}   replicas {replicas:?}"))
        .line(format_args!("tenants {}", tenants.join(" ")))
        .table(SETTINGS, &settings)
        .table(NODES, &nodes)
        .named("node", "name", &nodes);
    (answer, page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inspection_shows_names_and_no_keys() {
        let mut cluster = Cluster::new();
        let key = millrace_types::identity::TenantKey([0x5a; 32]);
        cluster.apply_entry(3, &millrace_cluster::cluster::Command::PutTenant { name: "acme".into(), key }.into());
        let head = Head { cluster: "c".into(), applied: 3, ..Head::default() };
        let (answer, page) = inspect(&head, &cluster);
        let text = page.render(false, false);
        assert!(text.contains("cluster c   entry 3") && text.contains("tenants acme"), "{text}");
        let json = answer.to_string();
        assert!(!json.contains("5a5a") && !json.contains("90, 90") && !json.contains("90,90"), "{json}");
    }
}
