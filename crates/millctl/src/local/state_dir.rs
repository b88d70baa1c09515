//! Where a cluster keeps its state when `--dir` names no directory.
//!
//! The name follows the API's address, so that a restart finds the same tenants and keys, and servers at other addresses have their own.

use std::fs::DirBuilder;
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use millrace_telemetry::tell;

use super::{UpArgs, stop_time};
use crate::cluster_file::ClusterFile;
use crate::dir_lock::{self, DirLock};
use crate::exit::Exit;
use crate::host::Host;
use crate::running;

/// How long the previous server at this address has to finish stopping, if none of its nodes is left.
const STOP_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster's directory and its lock.
pub struct Claim {
    pub dir: PathBuf,
    pub lock: DirLock,
}

/// The default directory; `None` for a temporary one.
pub(crate) fn default_of(args: &UpArgs) -> Option<PathBuf> {
    let address = args.address();
    let name = match args.listen.filter(|listen| listen.port() != 0) {
        _ if args.temporary_state || args.dir.is_some() => return None,
        // Machines that have joined must find the same CA after a restart.
        Some(listen) => format!("cluster-{}", listen.port()),
        None if args.keeps_state => {
            let is_usual = [Ipv4Addr::UNSPECIFIED, Ipv4Addr::LOCALHOST].map(IpAddr::from).contains(&address.ip());
            let host = if is_usual { String::new() } else { format!("-{}", address.ip()) };
            let replicas = if args.coordinators == 1 { String::new() } else { format!("-{}-coordinators", args.coordinators) };
            format!("serve-{}{host}{replicas}", address.port())
        }
        None => return None,
    };
    of_this_machine(&name)
}

/// The directory `name`, or `name@HOST` if another machine that shares the home directory holds that.
///
/// The one that this host used last comes first. Otherwise any free one is taken, so that a renamed host keeps its keys.
pub(crate) fn of_this_machine(name: &str) -> Option<PathBuf> {
    let host = Host::this();
    let mut dirs = running::own_dirs();
    dirs.retain(|dir| dir.file_name().is_some_and(|found| found.to_string_lossy().split('@').next() == Some(name)));
    dirs.sort_by_cached_key(|dir| {
        let last = Host::last_in(dir).unwrap_or_default();
        (last.name != host.name, last.machine_id != host.machine_id)
    });
    if let Some(dir) = dirs.iter().find(|dir| dir_lock::confirmed_holder(dir).is_none_or(|holder| holder.is_here)) {
        return Some(dir.clone());
    }
    let numbered = (2..dirs.len() + 2).map(|number| format!("{name}@{}@{number}", host.name));
    let names = [name.to_owned(), format!("{name}@{}", host.name)].into_iter().chain(numbered);
    names.filter_map(|name| running::own_dir(&name)).find(|dir| !dirs.contains(dir))
}

/// Makes and locks the default directory. `None` if the state is temporary, or `--dir` names its place.
pub async fn claim(args: &UpArgs) -> Result<Option<Claim>> {
    let takes_any_port = args.address().port() == 0 && args.listen.is_none_or(|listen| listen.port() == 0);
    let mut until = Instant::now() + STOP_WAIT_MAX;
    for attempt in 1u32.. {
        // Another machine may have taken the directory since the last attempt.
        let Some(mut dir) = default_of(args) else { break };
        // Any number of servers can ask for a free port.
        if takes_any_port && attempt > 1 {
            dir = format!("{}.{attempt}", dir.display()).into();
        }
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(&dir) {
            // State that may exist is never passed over.
            if args.listen.is_some() || dir.symlink_metadata().is_ok() {
                return Err(error).with_context(|| dir.display().to_string());
            }
            tell(&format!("note: cannot make {}: {error}", dir.display()));
            break;
        }
        match DirLock::take(&dir) {
            Ok(lock) => return Ok(Some(Claim { dir, lock })),
            Err(error) if Exit::of(&error) != Exit::Conflict || Instant::now() > until => return Err(error),
            Err(_) if takes_any_port => continue,
            Err(error) if attempt == 1 => {
                tell(&format!("{error}; waiting for it to stop"));
                until += ClusterFile::load(&dir).map(|file| stop_time::of_cluster(&file)).unwrap_or_default();
            }
            Err(_) => {}
        }
        // Two machines that start at once both give up, and must not meet again.
        tokio::time::sleep(POLL_INTERVAL.mul_f64(rand::random_range(1.0..3.0))).await;
    }
    Ok(None)
}
