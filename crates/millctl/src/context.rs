//! Which cluster a command is about.
//!
//! In this order: `--port`, `--dir`, `--context`, `MILLRACE_DIR`, `MILLCTL_CONTEXT`, the context in use, a local cluster that runs. A context
//! is where a cluster's replicas listen and the operator's certificate for it; all of them are in one file below
//! `$XDG_CONFIG_HOME`. Keys stay where they are: the file holds paths.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::net::SocketAddrV4;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, Result};
use clap::Args;
use millrace_net::dial::Dialer;
use millrace_types::message::Role;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api_address::ApiAddress;
use super::cluster_file::{ClusterFile, CoordinatorEntry, load, save};
use super::exit::Exit;
use super::servers::{self, Access};

/// The version of the file's shape; another is refused.
const VERSION: u32 = 1;
/// The name that means the newest local cluster that runs.
pub(crate) const LOCAL: &str = "local";
/// Contexts of one user; a further one is refused.
const CONTEXTS_MAX: usize = 1024;

/// The flags that say which cluster is meant.
#[derive(Args, Clone, Debug, Default)]
pub struct Which {
    /// The directory of a local cluster, or its name in `millctl state list`; else MILLRACE_DIR
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The name of a context; else MILLCTL_CONTEXT, the current context, or the local cluster that runs
    #[arg(long, conflicts_with = "dir")]
    pub context: Option<String>,
    /// The API port of a server on this machine
    #[arg(long, conflicts_with_all = ["dir", "context"])]
    pub port: Option<u16>,
}

// The same flags, for a command that must not guess among several servers.
#[derive(Args, Clone, Debug)]
pub(crate) struct WhichToChange {
    #[command(flatten)]
    which: Which,
}

/// Where one replica listens: `NAME=HOST:PORT`, or `HOST:PORT` when any name will do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Door {
    /// The name that its certificate must give.
    pub name: Option<String>,
    /// `HOST:PORT`; resolved whenever it is dialed, because hosts move.
    pub address: String,
}

impl Door {
    /// Whether it is at an IPv4 address of this machine's loopback, as those of a local cluster are.
    pub fn is_near(&self) -> bool {
        self.address.parse::<SocketAddrV4>().is_ok_and(|addr| addr.ip().is_loopback())
    }

    pub fn target(&self) -> Result<Dialer, String> {
        Ok(Dialer::new(self.address.parse()?, Role::Coordinator, self.name.clone()))
    }
}

impl fmt::Display for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name.as_ref().unwrap_or(&self.address))
    }
}

impl FromStr for Door {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, address) = match text.split_once('=') {
            // The nodes' form: a replica's id is not its name.
            Some((id, address)) if id.trim().parse::<u64>().is_ok() => (None, address.trim()),
            Some((name, address)) => (Some(name.trim().to_owned()), address.trim()),
            None => (None, text.trim()),
        };
        let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port);
        port.and_then(|port| port.parse::<u16>().ok()).ok_or_else(|| format!("{text:?}: expected NAME=HOST:PORT or HOST:PORT"))?;
        Ok(Self { name, address: address.to_owned() })
    }
}

/// How a cluster is reached.
#[derive(Clone, Debug)]
pub struct Reach {
    /// Folder of the operator's certificate.
    pub certs: PathBuf,
    pub doors: Vec<Door>,
    /// Where clients of a local cluster are served.
    pub http: Option<ApiAddress>,
    /// The directory of a local cluster.
    pub dir: Option<PathBuf>,
}

impl Reach {
    /// The local cluster of `file` in `dir`.
    pub fn local(dir: &Path, file: &ClusterFile) -> Self {
        let door = |c: &CoordinatorEntry| Door { name: Some(c.name.clone()), address: c.quic.to_string() };
        Self {
            certs: dir.join(&file.admin_certs),
            doors: file.coordinators.iter().filter(|c| !c.removed).map(door).collect(),
            http: ApiAddress::of(dir, file),
            dir: Some(dir.to_owned()),
        }
    }

    fn folder(dir: &Path) -> Result<Self> {
        Ok(Self::local(dir, &ClusterFile::load(dir)?))
    }
}

/// Flags that name a cluster.
pub trait Resolve {
    fn resolve(&self) -> Result<Reach>;
}

impl Resolve for Which {
    fn resolve(&self) -> Result<Reach> {
        self.resolve_for(Access::Read)
    }
}

impl Resolve for WhichToChange {
    fn resolve(&self) -> Result<Reach> {
        self.which.resolve_for(Access::Change)
    }
}

impl Which {
    fn resolve_for(&self, access: Access) -> Result<Reach> {
        let env = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        if let Some(port) = self.port {
            return Reach::folder(&servers::at_port(port)?);
        }
        if let Some(dir) = &self.dir {
            return Reach::folder(&servers::dir_of(dir)?);
        }
        if let Some(name) = &self.context {
            return named(name, access);
        }
        if let Some(dir) = env("MILLRACE_DIR") {
            return Reach::folder(&servers::dir_of(Path::new(&dir))?);
        }
        if let Some(name) = env("MILLCTL_CONTEXT") {
            return named(&name.to_string_lossy(), access);
        }
        let used = config_file().map(|path| Contexts::load(&path)).transpose()?.and_then(|contexts| contexts.current);
        named(used.as_deref().unwrap_or(LOCAL), access)
    }
}

fn named(name: &str, access: Access) -> Result<Reach> {
    if name == LOCAL {
        let dir = servers::unnamed(access)?.ok_or_else(|| {
            if let Some(node) = crate::local::join::describe() {
                return Exit::NotFound.hinted(node, "run this command on the first machine, or name a cluster with --context");
            }
            Exit::NotFound
                .hinted("no local cluster runs", "start one with `millctl serve MODEL`, or name one with --dir or --context")
        })?;
        return Reach::folder(&dir);
    }
    let contexts = Contexts::load(&must_config_file()?)?;
    if contexts.get(name).is_err()
        && let Some(dir) = servers::named(name)?
    {
        return Reach::folder(&dir);
    }
    let context = contexts.get(name)?;
    let doors = context.coordinators.iter().map(|door| door.parse()).collect::<Result<_, String>>();
    let doors = doors.map_err(|error| Exit::Usage.error(format!("context {name}: {error}")))?;
    Ok(Reach { certs: context.certs.clone(), doors, http: None, dir: None })
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Context {
    /// Where its replicas listen, as on the command line.
    coordinators: Vec<String>,
    /// Folder of the operator's certificate.
    certs: PathBuf,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contexts {
    version: u32,
    pub current: Option<String>,
    contexts: BTreeMap<String, Context>,
}

fn config_file() -> Option<PathBuf> {
    millrace_files::dirs::config().map(|base| base.join("millrace/contexts.json"))
}

pub(crate) fn must_config_file() -> Result<PathBuf> {
    config_file().ok_or_else(|| Exit::Failed.hinted("there is no place for contexts", "set HOME or XDG_CONFIG_HOME"))
}

impl Contexts {
    pub fn load(path: &Path) -> Result<Self> {
        if !path.exists() {
            return Ok(Self { version: VERSION, ..Self::default() });
        }
        load(path, VERSION)
    }

    pub fn save(&self, path: &Path) -> Result<()> {
        // The file may be named in a directory of the user's own, which keeps its mode.
        let dir = path.parent().unwrap_or(Path::new("."));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(|| path.display().to_string())?;
        save(path, self)
    }

    pub fn get(&self, name: &str) -> Result<&Context> {
        self.contexts.get(name).ok_or_else(|| {
            Exit::NotFound
                .hinted(format!("no context {name:?}"), "`millctl context list` shows them; `millctl context add` makes one")
        })
    }

    pub fn put(&mut self, name: &str, coordinators: &[Door], certs: &Path) -> Result<()> {
        let plain = !name.is_empty() && name.len() <= 64 && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !plain || name == LOCAL {
            return Err(Exit::Usage.error(format!("{name:?}: 1 to 64 of letters, digits, '-', '_' and '.'; not {LOCAL:?}")));
        }
        if self.contexts.len() >= CONTEXTS_MAX && !self.contexts.contains_key(name) {
            return Err(Exit::Conflict.error(format!("there are {CONTEXTS_MAX} contexts already")));
        }
        let as_typed = |door: &Door| door.name.iter().map(|name| format!("{name}=")).collect::<String>() + &door.address;
        let coordinators = coordinators.iter().map(as_typed).collect();
        self.contexts.insert(name.to_owned(), Context { coordinators, certs: certs.to_owned() });
        Ok(())
    }

    pub fn delete(&mut self, name: &str) -> Result<()> {
        self.get(name)?;
        self.contexts.remove(name);
        if self.current.as_deref() == Some(name) {
            self.current = None;
        }
        Ok(())
    }

    pub fn rows(&self) -> Vec<Value> {
        let row = |(name, Context { coordinators, certs }): (&String, &Context)| {
            let current = self.current.as_ref() == Some(name);
            json!({"name": name, "current": current, "coordinators": coordinators, "certs": certs})
        };
        let local = json!({"name": LOCAL, "current": self.current.is_none(), "coordinators": [], "certs": null});
        std::iter::once(local).chain(self.contexts.iter().map(row)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::cluster_file::tests::sample;
    use super::*;

    #[test]
    fn a_door_has_a_port_and_perhaps_a_name() {
        let door: Door = "c-1=host.example:7000".parse().unwrap();
        assert_eq!((door.name.as_deref(), door.address.as_str()), (Some("c-1"), "host.example:7000"));
        assert_eq!("127.0.0.1:1".parse::<Door>().unwrap().name, None);
        for bad in ["", "c-1=host", "host:99999", ":1", "c-1="] {
            assert!(bad.parse::<Door>().is_err(), "{bad}");
        }
    }

    #[test]
    fn contexts_are_kept_used_and_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b/contexts.json");
        let mut contexts = Contexts::load(&path).unwrap();
        assert_eq!(Exit::of(&contexts.get("prod").unwrap_err()), Exit::NotFound);
        contexts.put("prod", &["c-1=h:1".parse().unwrap(), "h:2".parse().unwrap()], Path::new("/certs")).unwrap();
        contexts.current = Some("prod".into());
        contexts.save(&path).unwrap();
        let mut again = Contexts::load(&path).unwrap();
        assert_eq!(again, contexts);
        assert_eq!(again.get("prod").unwrap().coordinators, ["c-1=h:1", "h:2"]);
        again.delete("prod").unwrap();
        assert_eq!(again.current, None, "what is forgotten is not in use");
        assert_eq!(Exit::of(&again.delete("prod").unwrap_err()), Exit::NotFound);
        for bad in ["", LOCAL, "a/b"] {
            assert_eq!(Exit::of(&again.put(bad, &[], Path::new("x")).unwrap_err()), Exit::Usage, "{bad:?}");
        }
        fs::write(&path, r#"{"version": 2, "current": null, "contexts": {}}"#).unwrap();
        assert!(Contexts::load(&path).unwrap_err().to_string().contains("version 2"));
    }

    #[test]
    fn a_named_folder_is_a_cluster_if_it_holds_one() {
        let dir = tempfile::tempdir().unwrap();
        let which = Which { dir: Some(dir.path().to_owned()), ..Which::default() };
        assert_eq!(Exit::of(&which.resolve().unwrap_err()), Exit::NotFound);
        sample().save(dir.path()).unwrap();
        let reach = which.resolve().unwrap();
        assert_eq!((reach.certs, reach.doors.len()), (dir.path().join("certs/admin"), 2));
        assert!(reach.doors[0].is_near() && reach.doors[0].to_string() == "coordinator-1");
    }
}
