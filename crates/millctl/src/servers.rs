//! Which of the servers on this machine a command is about: the one that is named by port, name or directory, or else the only one.

use std::path::{Path, PathBuf};

use anyhow::Result;
use clap::Args;
use millrace_telemetry::tell;

use crate::api_address::ApiAddress;
use crate::cluster_file::{ClusterFile, FILE};
use crate::exit::Exit;
use crate::running;

/// What a command does to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    Read,
    Change,
}

/// The flags of a command that works only with a server on this machine.
#[derive(Args, Clone, Debug)]
pub(crate) struct LocalServer {
    /// The server's directory, or its name in `millctl state list` [default: the one that runs]
    #[arg(long, env = "MILLRACE_DIR")]
    dir: Option<PathBuf>,
    /// The server's API port, in place of --dir
    #[arg(long)]
    port: Option<u16>,
}

impl LocalServer {
    /// The server's directory. `None` if none is named and none runs.
    pub fn resolve(&self, access: Access) -> Result<Option<PathBuf>> {
        match (self.port, &self.dir) {
            (Some(port), _) => at_port(port).map(Some),
            (None, Some(dir)) => dir_of(dir).map(Some),
            (None, None) => unnamed(access),
        }
    }
}

/// A server that runs on this machine.
pub struct Server {
    pub dir: PathBuf,
    pub api: ApiAddress,
    model: PathBuf,
}

impl Server {
    fn describe(&self) -> String {
        format!("port {}: {} at {}, in {}", self.api.address.port(), self.model.display(), self.api, self.dir.display())
    }
}

/// The servers that run on this machine, newest first.
pub fn all() -> Vec<Server> {
    let dirs = running::clusters();
    let load = |dir: PathBuf| {
        let file = ClusterFile::load(&dir).ok()?;
        Some(Server { api: ApiAddress::of(&dir, &file)?, dir, model: file.model })
    };
    dirs.into_iter().filter_map(load).collect()
}

/// The server for a command that names none. Of several, a read takes the newest and says so, and a change is refused.
pub fn unnamed(access: Access) -> Result<Option<PathBuf>> {
    let servers = all();
    let Some(newest) = servers.first() else { return Ok(None) };
    if servers.len() > 1 {
        if access == Access::Change {
            let message = format!("{} servers run on this machine, and the command names none:{}", servers.len(), lines(&servers));
            return Err(Exit::Usage.hinted(message, "name one with --port or --dir"));
        }
        tell(&format!("note: using the newest of {} servers; --port names another. It is on {}", servers.len(), newest.describe()));
    }
    Ok(Some(newest.dir.clone()))
}

pub(crate) fn at_port(port: u16) -> Result<PathBuf> {
    let (found, others): (Vec<_>, Vec<_>) = all().into_iter().partition(|server| server.api.address.port() == port);
    match &found[..] {
        [server] => Ok(server.dir.clone()),
        [] => {
            let message = format!("no server of this user runs on port {port}{}", lines(&others));
            Err(Exit::NotFound.hinted(message, "`millctl local status` lists those that run"))
        }
        _ => Err(Exit::Usage.hinted(format!("several servers use port {port}:{}", lines(&found)), "name one with --dir")),
    }
}

/// The directory of the server with this name. `serve-PORT` names the server that runs on that port, wherever its state is.
pub fn named(name: &str) -> Result<Option<PathBuf>> {
    if name.contains('/') || name.starts_with('.') {
        return Ok(None);
    }
    if let Some(port) = name.strip_prefix("serve-").and_then(|port| port.parse().ok()) {
        match at_port(port) {
            Err(error) if Exit::of(&error) == Exit::NotFound => {}
            found => return found.map(Some),
        }
    }
    Ok(running::own_dir(name).filter(|dir| dir.join(FILE).exists()))
}

/// The directory that `--dir` means. A path that holds a cluster takes precedence over a name.
pub(crate) fn dir_of(given: &Path) -> Result<PathBuf> {
    if given.join(FILE).exists() {
        return Ok(given.to_owned());
    }
    Ok(named(&given.to_string_lossy())?.unwrap_or_else(|| given.to_owned()))
}

fn lines(servers: &[Server]) -> String {
    servers.iter().map(|server| format!("\n  {}", server.describe())).collect::<Vec<_>>().concat()
}
