//! Where a cluster keeps its state when `--dir` names no directory.
//!
//! The name follows the API's address, so that a restart finds the same tenants and keys, and servers at other addresses have their own.

use std::fs::{self, DirBuilder};
use std::net::{IpAddr, Ipv4Addr};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use millrace_net::telemetry::tell;

use super::UpArgs;
use crate::exit::Exit;
use crate::running;

/// Holds the API's port while `auth.required` is set.
const AUTH_MARK: &str = "auth-required";
/// How long the previous server at this address has to finish stopping.
const STOP_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A cluster's directory and its lock.
pub struct Claim {
    pub dir: PathBuf,
    pub lock: fs::File,
}

/// The default directory; `None` for a temporary one.
fn default_of(args: &UpArgs) -> Option<PathBuf> {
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
    running::own_dir(&name)
}

/// Refuses to open a port that a stopped cluster in another default directory guarded with keys.
pub fn check(args: &UpArgs) -> Result<()> {
    let port = args.address().port();
    let Some(own) = default_of(args).filter(|own| port != 0 && !own.exists() && !args.keys.are_required()) else { return Ok(()) };
    let guarded = |dir: &PathBuf| fs::read_to_string(dir.join(AUTH_MARK)).is_ok_and(|held| held == port.to_string());
    let others = own.parent().and_then(|parent| fs::read_dir(parent).ok()).into_iter().flatten().flatten();
    let Some(other) = others.map(|entry| entry.path()).find(|dir| guarded(dir) && !running::runs(dir)) else { return Ok(()) };
    let message =
        format!("port {port} required API keys, whose tenants are in {}; these flags would start without them", other.display());
    Err(Exit::Conflict.hinted(message, "give that directory as --dir to keep them, or another --dir to start afresh"))
}

/// Records for [`check`] whether the cluster in `dir` requires keys.
pub fn mark(dir: &Path, port: u16, is_required: bool) -> std::io::Result<()> {
    let path = dir.join(AUTH_MARK);
    match (is_required, path.exists()) {
        (true, _) => fs::write(path, port.to_string()),
        (false, true) => fs::remove_file(path),
        (false, false) => Ok(()),
    }
}

/// Makes and locks the default directory. `None` if the state is temporary, or `--dir` names its place.
pub async fn claim(args: &UpArgs) -> Result<Option<Claim>> {
    let Some(first) = default_of(args) else { return Ok(None) };
    let (mut dir, until) = (first.clone(), Instant::now() + STOP_WAIT_MAX);
    for attempt in 2u32.. {
        if let Err(error) = DirBuilder::new().recursive(true).mode(0o700).create(&dir) {
            // State that may exist is never passed over.
            if args.listen.is_some() || dir.symlink_metadata().is_ok() {
                return Err(error).with_context(|| dir.display().to_string());
            }
            tell(&format!("note: cannot make {}: {error}", dir.display()));
            break;
        }
        match running::lock(&dir) {
            Ok(lock) => return Ok(Some(Claim { dir, lock })),
            Err(error) if Exit::of(&error) != Exit::Conflict || Instant::now() > until => return Err(error),
            // Any number of servers can ask for a free port.
            Err(_) if args.address().port() == 0 && args.listen.is_none_or(|listen| listen.port() == 0) => {
                dir = format!("{}.{attempt}", first.display()).into();
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Ok(None)
}
