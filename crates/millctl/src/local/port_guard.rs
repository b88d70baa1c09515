//! Keeps a port closed that required API keys, until the user opens it on purpose.
//!
//! Each start leaves a record of its address, outside its state directory, so that the record outlasts every change of flags. A start
//! without keys is refused while the record of an earlier server on its port says that keys were required.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use millrace_telemetry::tell;
use serde::{Deserialize, Serialize};

use super::{UpArgs, legacy};
use crate::cluster_file::ClusterFile;
use crate::exit::Exit;
use crate::host::Host;
use crate::{dir_lock, running};

/// The file in a state directory that holds the API's port while `auth.required` is set.
pub(super) const AUTH_MARK: &str = "auth-required";
const OPEN_HINT: &str = "to serve without keys on purpose, add --allow-unauthenticated";

/// The last server at one address of one host.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Record {
    host: String,
    address: SocketAddr,
    dir: PathBuf,
    /// It had `--api-key` or `--api-key-file`.
    has_key_flag: bool,
    /// It had `auth.required`.
    has_setting: bool,
    /// The records and marks that this server has superseded, but may not remove.
    ignores: BTreeSet<PathBuf>,
    /// The records of servers that ran at the same time, on other machines or addresses. Neither guards the other's port.
    neighbors: BTreeSet<PathBuf>,
}

/// An earlier server on the port that required keys.
#[derive(Clone, Debug)]
pub struct Guard {
    port: u16,
    host: Option<String>,
    dir: Option<PathBuf>,
}

/// What is known of a port when a server starts on it.
#[derive(Debug, Default)]
pub struct History {
    guard: Option<Guard>,
    /// Another server on this port that requires keys, as `ADDRESS on the host NAME`.
    guarded_neighbor: Option<String>,
    ignores: BTreeSet<PathBuf>,
    neighbors: BTreeSet<PathBuf>,
    /// The records of this host that the new server replaces.
    replaced: Vec<PathBuf>,
}

impl History {
    pub fn read(address: SocketAddr) -> Self {
        let mut history = Self::default();
        let port = address.port();
        if port == 0 {
            return history;
        }
        let host = Host::this().name;
        let own = record_path(&host, address);
        let mut paths = record_paths(&format!("{port}@"));
        // The record of this very address gives the best hint.
        paths.sort_by_key(|path| Some(path) != own.as_ref());
        // A key moves a server between 127.0.0.1 and 0.0.0.0, and it knows its neighbors at either.
        let twin = twin_of(address).and_then(|twin| record_path(&host, twin));
        let last = own.iter().chain(&twin).find_map(|path| load(path));
        let known = last.as_ref().map(|record| record.ignores.clone()).unwrap_or_default();
        history.neighbors = last.map(|record| record.neighbors).unwrap_or_default();
        for path in paths {
            let Some(record) = load(&path) else {
                // A damaged record may have required keys.
                if !known.contains(&path) {
                    history.guard.get_or_insert(Guard { port, host: None, dir: None });
                }
                if Some(&path) != own.as_ref() {
                    history.ignores.insert(path);
                }
                continue;
            };
            let is_own = Some(&path) == own.as_ref();
            let has_met = history.neighbors.contains(&path) || own.iter().chain(&twin).any(|own| record.neighbors.contains(own));
            if !is_own && (has_met || record.runs_beside(address)) {
                if record.is_guarded() {
                    history.guarded_neighbor = Some(format!("{} on the host {}", record.address, record.host));
                }
                history.neighbors.insert(path);
                continue;
            }
            if record.is_guarded() && !known.contains(&path) {
                history.guard.get_or_insert(Guard { port, host: Some(record.host.clone()), dir: Some(record.dir) });
            }
            if record.host != host {
                history.ignores.insert(path);
            } else {
                history.ignores.extend(record.ignores.into_iter().filter(|path| legacy::is_mark(path)));
                history.replaced.push(path);
            }
        }

        for legacy::GuardedPort { dir, mark } in legacy::guards_of(port) {
            if history.ignores.insert(mark) {
                history.guard.get_or_insert(Guard { port, host: None, dir: Some(dir) });
            }
        }
        history
    }

    /// Refuses a start in `dir` that would open the port. Returns the guard if only the `auth.required` of `dir` satisfies it; the caller
    /// must then confirm that setting before it serves.
    pub fn check(&self, args: &UpArgs, dir: Option<&Path>) -> Result<Option<Guard>> {
        let Some(guard) = &self.guard else { return Ok(None) };
        if args.keys.are_required() || args.keys.allow_unauthenticated || !is_enforced(args) {
            return Ok(None);
        }
        if dir.is_some_and(requires_keys) {
            return Ok(Some(guard.clone()));
        }
        Err(guard.refusal(args))
    }

    /// Records the server that starts in `dir`, after [`Self::check`].
    pub fn record(&self, args: &UpArgs, dir: &Path) {
        let address = args.address();
        let has_key_flag = args.keys.are_required();
        let has_setting = requires_keys(dir);
        if self.guard.is_some() && !has_key_flag && !has_setting {
            tell(&format!("note: port {} required API keys before, and is now open", address.port()));
        }
        if let Some(neighbor) = &self.guarded_neighbor
            && !has_key_flag
            && !has_setting
        {
            tell(&format!("note: the server at {neighbor} requires API keys; this one has its own state, and requires none"));
        }
        if args.keys.allow_unauthenticated && has_setting {
            tell("note: the kept settings still require API keys; `millctl config set auth.required=false` opens the port");
        }
        let host = Host::this().name;
        let Some(path) = record_path(&host, address) else { return };
        if address.port() == 0 || !is_enforced(args) {
            return;
        }
        let record = Record {
            host,
            address,
            dir: dir.to_owned(),
            has_key_flag,
            has_setting,
            ignores: self.ignores.clone(),
            neighbors: self.neighbors.clone(),
        };
        if let Err(error) = save(&path, &record) {
            tell(&format!("note: cannot record whether port {} requires API keys: {error:#}", address.port()));
            return;
        }
        for replaced in self.replaced.iter().filter(|replaced| **replaced != path) {
            let _ = fs::remove_file(replaced);
        }
    }
}

impl Guard {
    fn refusal(&self, args: &UpArgs) -> anyhow::Error {
        let mut message = format!("port {} required API keys, and this start would serve without them", self.port);
        if let Some(dir) = &self.dir {
            let host = self.host.as_ref().map(|host| format!(", on the host {host}")).unwrap_or_default();
            message += &format!("; its last server ran in {}{host}", dir.display());
        }
        let keep = self.flags_to_keep_tenants(args).unwrap_or_default();
        Exit::Conflict.hinted(message, format!("{keep}to require a key, give --api-key or --api-key-file; {OPEN_HINT}"))
    }

    /// The error for a state whose log turns out to lack `auth.required`.
    pub(crate) fn setting_is_lost(&self) -> anyhow::Error {
        let message = format!("port {} required API keys, but the restored settings no longer have auth.required", self.port);
        Exit::Conflict.hinted(message, format!("to require a key, give --api-key or --api-key-file; {OPEN_HINT}"))
    }

    fn flags_to_keep_tenants(&self, args: &UpArgs) -> Option<String> {
        let dir = self.dir.as_deref().filter(|dir| requires_keys(dir) && !super::orphans::is_temporary(dir))?;
        let founders = ClusterFile::load(dir).ok()?.coordinators.iter().filter(|entry| !entry.joined).count();
        let instead = if args.temporary_state { " in place of --temporary-state" } else { "" };
        let first = match dir_lock::holder(dir).filter(|holder| !holder.is_here) {
            Some(holder) if holder.is_running => format!("stop the server on {} and ", holder.host),
            Some(_) => format!("run `millctl state unlock {}` and ", millrace_files::escape::shell(dir.display())),
            None => String::new(),
        };
        Some(format!("to keep its tenants' keys, {first}give `--dir {} --coordinators {founders}`{instead}; ", dir.display()))
    }
}

impl Record {
    fn is_guarded(&self) -> bool {
        self.has_key_flag || self.has_setting
    }

    /// Whether its server runs now, on another machine or at another address than `address`.
    fn runs_beside(&self, address: SocketAddr) -> bool {
        let Some(holder) = dir_lock::confirmed_holder(&self.dir) else { return false };
        if !holder.is_running || holder.host != self.host {
            return false;
        }
        if !holder.is_here {
            return true;
        }
        // A server that is stopping has closed its port, but still holds its directory.
        let is_apart = self.address.ip() != address.ip() && !self.address.ip().is_unspecified() && !address.ip().is_unspecified();
        is_apart && TcpListener::bind(self.address).is_err()
    }
}

/// A plain `local up` is a throwaway cluster for tests. It only warns, and leaves no record.
const fn is_enforced(args: &UpArgs) -> bool {
    args.keeps_state || args.listen.is_some()
}

/// Whether the cluster in `dir` had `auth.required` when it last ran.
pub fn requires_keys(dir: &Path) -> bool {
    dir.join(AUTH_MARK).exists()
}

/// Records a change of `auth.required` in the cluster that runs in `dir`.
pub(crate) fn record_setting(dir: &Path, address: SocketAddr, is_required: bool) -> Result<()> {
    let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
    let mark = dir.join(AUTH_MARK);
    if is_required {
        fs::write(&mark, address.port().to_string()).with_context(|| mark.display().to_string())?;
    } else if let Err(error) = fs::remove_file(&mark)
        && mark.exists()
    {
        return Err(error).with_context(|| mark.display().to_string());
    }
    // The host may have been renamed since the start.
    let host = Host::last_in(&dir).unwrap_or_else(Host::this).name;
    let Some(path) = record_path(&host, address) else { return Ok(()) };
    match load(&path) {
        Some(record) if record.dir == dir && record.has_setting != is_required => {
            save(&path, &Record { has_setting: is_required, ..record })
        }
        _ => Ok(()),
    }
}

/// The ports that stay closed because of a server that ran in `dir`.
pub(crate) fn ports_guarded_by(dir: &Path) -> BTreeSet<u16> {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let records = record_paths("").into_iter().filter_map(|path| load(&path));
    let guarded = records.filter(|record| record.dir == dir && record.is_guarded());
    guarded.map(|record| record.address.port()).chain(legacy::port_guarded_by(&dir)).collect()
}

/// Removes the records of the servers that ran in `dir`, which is canonical.
pub fn forget(dir: &Path) -> Result<()> {
    for path in record_paths("") {
        if load(&path).is_some_and(|record| record.dir == dir) {
            fs::remove_file(&path).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}

/// The other default address of `serve`, if `address` is one of the two.
fn twin_of(address: SocketAddr) -> Option<SocketAddr> {
    let ip = match address.ip() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) => Ipv4Addr::UNSPECIFIED,
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST,
        _ => return None,
    };
    Some((ip, address.port()).into())
}

fn record_path(host: &str, address: SocketAddr) -> Option<PathBuf> {
    Some(running::own_dir("ports")?.join(format!("{}@{host}@{}.json", address.port(), address.ip())))
}

fn record_paths(prefix: &str) -> Vec<PathBuf> {
    let entries = running::own_dir("ports").and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten().flatten();
    let is_record = |name: &str| name.starts_with(prefix) && name.ends_with(".json");
    entries.filter(|entry| is_record(&entry.file_name().to_string_lossy())).map(|entry| entry.path()).collect()
}

fn load(path: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Replaces a record atomically and durably. The server and `millctl config set` may both do so at once.
fn save(path: &Path, record: &Record) -> Result<()> {
    let write = || -> Result<()> {
        let dir = path.parent().context("a record is in a directory")?;
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let draft = path.with_extension(format!("{:08x}", rand::random::<u32>()));
        let mut file = File::create(&draft)?;
        file.write_all(&serde_json::to_vec(record)?)?;
        file.sync_all()?;
        fs::rename(&draft, path)?;
        Ok(())
    };
    write().with_context(|| path.display().to_string())
}
