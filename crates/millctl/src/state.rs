//! `millctl state`: the directories that `serve` and `join` keep for this user.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use bytesize::ByteSize;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::cluster_file::ClusterFile;
use crate::dir_lock::{self, DirLock};
use crate::exit::Exit;
use crate::host::Host;
use crate::local::{orphans, port_guard};
use crate::output::Shape;
use crate::running;
use crate::table::{Column, Page, cell, column, wide};

#[derive(Subcommand, Debug)]
pub enum State {
    /// List the state directories under $XDG_STATE_HOME/millrace
    #[command(after_help = "Example:\n  millctl state list")]
    List(Shape),
    /// Delete the state of a stopped server: tenants, keys, settings, usage, adapters, stored responses, disk cache and logs
    #[command(after_help = "Example:\n  millctl state remove serve-8000 --yes")]
    Remove {
        /// Names from `millctl state list`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<PathBuf>,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        /// Print what would be deleted, and delete nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Release a directory on shared storage after its server was killed on another machine
    #[command(after_help = "Example:\n  millctl state unlock serve-8000")]
    Unlock {
        /// A name from `millctl state list`, or a directory
        name: PathBuf,
    },
}

const COLUMNS: &[Column] = &[
    column("NAME", "name"),
    column("STATE", "state"),
    column("HOST", "host"),
    column("KEYS", "auth_required").by(|required| cell(if *required == true { "required" } else { "-" })),
    column("SIZE", "bytes").by(|bytes| cell(ByteSize(bytes.as_u64().unwrap_or(0)))),
    column("MODEL", "model"),
    wide("DIR", "dir"),
];

pub async fn run(command: State) -> Result<()> {
    match command {
        State::List(shape) => {
            let answer = json!({"states": kept().iter().map(|dir| describe(dir)).collect::<Vec<_>>()});
            shape.print(&answer, &Page::new().objects("state", "name", COLUMNS, &answer["states"]))
        }
        State::Remove { names, yes, dry_run } => {
            let dirs = names.iter().map(|name| find(name)).collect::<Result<Vec<_>>>()?;
            if !yes && !dry_run {
                return Err(
                    Exit::Usage.hinted("this deletes tenants, keys, usage, adapters and stored responses for good", "add --yes")
                );
            }
            for dir in &dirs {
                if dry_run {
                    println!("would remove {} ({})", dir.display(), ByteSize(size_bytes(dir)));
                } else {
                    remove(dir).await?;
                }
            }
            Ok(())
        }
        State::Unlock { name } => {
            let dir = if dir_lock::was_locked(&name) { name } else { find(&name)? };
            dir_lock::unlock(&dir)?;
            println!("unlocked {}", dir.display());
            Ok(())
        }
    }
}

/// The disk space of the files under `dir`. Links are not followed.
pub(crate) fn size_bytes(dir: &Path) -> u64 {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let Ok(metadata) = entry.metadata() else { continue };
        bytes += if metadata.is_dir() { size_bytes(&entry.path()) } else { metadata.len() };
    }
    bytes
}

fn kept() -> Vec<PathBuf> {
    running::own_dirs().into_iter().filter(|dir| dir_lock::was_locked(dir)).collect()
}

/// A directory of `--dir` is never found, because it may hold other files of the user.
fn find(name: &Path) -> Result<PathBuf> {
    let is_named = |dir: &PathBuf| dir == name || dir.file_name().map(Path::new) == Some(name);
    kept().into_iter().find(is_named).ok_or_else(|| {
        let hint = "`millctl state list` shows the names; remove a directory of --dir with `rm -r`";
        Exit::NotFound.hinted(format!("no kept state is named {}", name.display()), hint)
    })
}

fn describe(dir: &Path) -> Value {
    let state = match dir_lock::holder(dir) {
        None => "stopped",
        Some(holder) if holder.is_running && holder.is_here => "running",
        Some(holder) if holder.is_running => "running elsewhere",
        Some(_) => "locked",
    };
    json!({
        "name": dir.file_name().map(|name| name.to_string_lossy()),
        "dir": dir.to_string_lossy(),
        "state": state,
        "host": Host::last_in(dir).map(|host| host.name),
        "auth_required": port_guard::requires_keys(dir) || !port_guard::ports_guarded_by(dir).is_empty(),
        "bytes": size_bytes(dir),
        "model": ClusterFile::load(dir).ok().map(|file| file.model),
    })
}

async fn remove(dir: &Path) -> Result<()> {
    let real = dir.canonicalize().with_context(|| dir.display().to_string())?;
    if let Some(holder) = dir_lock::holder(dir).filter(|holder| holder.is_running) {
        let message = format!("{} is in use on the host {}", dir.display(), holder.host);
        return Err(Exit::Conflict.hinted(
            message,
            format!("stop it there with `millctl local down --dir {}`", millrace_files::escape::shell(dir.display())),
        ));
    }
    let lock = DirLock::take(dir)?;
    orphans::wait(&real, || orphans::find(&real)).await?;
    let ports = port_guard::ports_guarded_by(dir);
    // The name is free at once, and NFS cannot remove a directory while its lock file is open.
    let removed = dir.with_file_name(format!("removed-{:08x}", rand::random::<u32>()));
    fs::rename(dir, &removed).with_context(|| dir.display().to_string())?;
    drop(lock);
    port_guard::forget(&real)?;
    fs::remove_dir_all(&removed).with_context(|| removed.display().to_string())?;
    println!("removed {}", dir.display());
    for port in ports {
        println!("the next server on port {port} needs no API key, unless it gets --api-key");
    }
    Ok(())
}
