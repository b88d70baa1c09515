//! A local cluster's folder: what is in it, who may use it, and that a nameless one is gone afterwards.
//!
//! `lock`, `cluster.json`, `certs/` (authority; one folder for each process, `admin` among them), `logs/NAME.log`, `NAME/` (a
//! replica's log). A second start in the same folder finds all of it, and the replicas that were taken in and out since.

use std::fs;
use std::iter;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use millrace_net::pki::{Authority, Leaf};
use millrace_telemetry::tell;
use millrace_types::message::Role;

use super::port_guard::{Guard, History};
use super::{UpArgs, keys, names, orphans, state_dir};
use crate::api_address::ApiAddress;
use crate::cluster_file::{ClusterFile, CoordinatorEntry, FILE, NodeEntry, VERSION};
use crate::dates::days_left;
use crate::dir_lock::DirLock;
use crate::exit::Exit;
use crate::host::Host;
use crate::{certs, private, running};

/// Where coordinators listen: below the ports that systems give to sockets which ask for any (Linux: from 32,768 on), so that none of those is given a
/// coordinator's before it listens.
const QUIET_PORTS: Range<u16> = 16_384..32_768;
/// Ports of those that are tried before the system is asked for any.
const DRAWN_PORTS_MAX: usize = 32;
/// The operator's name in its certificate.
const ADMIN: &str = "admin";
/// The file that a coordinator locks in its directory.
const LOG_LOCK: &str = "lock";
const LOCAL_LOCK_PREFIX: &str = "millrace-lock-";

/// What is different from what the folder knew.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Replicas to be started.
    pub came: Vec<CoordinatorEntry>,
    /// Names of replicas that are none any more.
    pub went: Vec<String>,
}

/// The folder of a running cluster.
#[derive(Debug)]
pub struct Place {
    /// The folder, absolute.
    pub dir: PathBuf,
    pub file: ClusterFile,
    pub temporary: bool,
    /// The model of the last start in this folder.
    pub former_model: Option<PathBuf>,
    /// Set while the port may only be served once `auth.required` is confirmed.
    pub guard: Option<Guard>,
    /// The address of `--listen`.
    ip: Option<IpAddr>,
    lock: DirLock,
    _note: Option<running::Note>,
}

impl Drop for Place {
    fn drop(&mut self) {
        keys::remove(&self.dir);
        for entry in &self.file.coordinators {
            remove_lock_link(&self.dir.join(&entry.name));
        }
        if self.temporary {
            let _ = orphans::set_aside(&self.dir).and_then(fs::remove_dir_all);
        } else {
            (self.file.http, self.file.pid) = (None, None);
            let _ = self.file.save(&self.dir);
        }
    }
}

impl Place {
    /// Opens the folder that `args` names, or makes a temporary one; with certificates and ports for every process.
    /// `http` is where clients will be served.
    pub async fn open(args: &UpArgs, http: SocketAddr) -> Result<Self> {
        let claim = state_dir::claim(args).await?;
        let (dir, temporary) = match args.dir.as_ref().or(claim.as_ref().map(|claim| &claim.dir)) {
            Some(dir) => (dir.clone(), false),
            None => (orphans::temporary_dir(&std::env::temp_dir()), true),
        };
        create_dir(&dir)?;
        let dir = dir.canonicalize().with_context(|| dir.display().to_string())?;
        let lock = claim.map_or_else(|| DirLock::take(&dir), |claim| Ok(claim.lock))?;
        orphans::mark(&dir, temporary)?;
        orphans::sweep(&std::env::temp_dir()).await;
        let former = dir.join(FILE).exists().then(|| ClusterFile::load(&dir)).transpose()?;
        if let Some(former) = &former {
            orphans::wait(&dir, || former.pids().find(|pid| was_told_of(&dir, *pid))).await?;
        }
        let history = History::read(args.address());
        let guard = history.check(args, Some(&dir))?;
        let former_model = former.as_ref().map(|former| former.model.clone());
        let file = describe(args, &dir, former, http)?;
        make_certs(&dir, &file)?;
        ApiAddress::record_tls(&dir, args.tls_cert.as_deref())?;
        file.save(&dir)?;
        history.record(args, &dir);
        let host = Host::this();
        if let Some(last) = Host::last_in(&dir).filter(|last| last.name != host.name) {
            tell(&format!("note: {} was last used on the host {}", dir.display(), last.name));
        }
        host.record_in(&dir)?;
        let note = running::announce(&dir);
        let ip = args.listen.map(|listen| listen.ip());
        let place = Self { dir, file, temporary, former_model, guard, ip, lock, _note: note };
        for entry in place.file.coordinators.iter().filter(|entry| !entry.removed) {
            place.prepare_log_lock(entry)?;
        }
        Ok(place)
    }

    /// A coordinator needs `flock` for its Raft log. Without it, the lock file becomes a link to a local one; [`DirLock`] excludes other
    /// machines.
    fn prepare_log_lock(&self, entry: &CoordinatorEntry) -> Result<()> {
        let log_dir = self.dir.join(&entry.name);
        remove_lock_link(&log_dir);
        if self.lock.has_flock() {
            return Ok(());
        }
        let link = log_dir.join(LOG_LOCK);
        let local = std::env::temp_dir().join(format!("{LOCAL_LOCK_PREFIX}{:016x}", rand::random::<u64>()));
        private::create_dir(&log_dir).with_context(|| log_dir.display().to_string())?;
        fs::File::create_new(&local).with_context(|| local.display().to_string())?;
        let _ = fs::remove_file(&link);
        std::os::unix::fs::symlink(&local, &link).with_context(|| link.display().to_string())
    }

    /// Takes note of who the members are; `members` is empty where that is not known. A new one is ours when it listens on this machine
    /// alone; one that listens elsewhere is somebody else's to start.
    pub fn follow(&mut self, members: &[CoordinatorEntry]) -> Changes {
        let mut changes = Changes::default();
        if members.is_empty() {
            return changes;
        }
        for entry in self.file.coordinators.iter_mut().filter(|entry| !entry.removed) {
            if members.iter().all(|seen| seen.id != entry.id) {
                entry.removed = true;
                changes.went.push(entry.name.clone());
            }
        }
        for seen in members.iter().filter(|seen| seen.quic.ip().is_loopback() || Some(seen.quic.ip()) == self.ip) {
            if self.file.coordinators.iter().all(|entry| entry.id != seen.id) {
                let entry = CoordinatorEntry { joined: true, ..seen.clone() };
                self.file.coordinators.push(entry.clone());
                changes.came.push(entry);
            }
        }
        changes
    }

    pub fn issue(&self, entry: &CoordinatorEntry) -> Result<()> {
        self.prepare_log_lock(entry)?;
        let certs = self.dir.join("certs");
        certs::issue(&Authority::load(&certs)?, &certs, Role::Coordinator, &entry.name).map(drop)
    }

    /// Issues all certificates anew if they expire soon, and returns whether it did. The processes load changed files by themselves.
    pub(crate) fn renew_certs(&self, now: SystemTime) -> Result<bool> {
        // This one is issued first at a start, so no other is older.
        let (_, leaf) = Leaf::load(&self.file.admin_certs)?;
        let is_due = days_left(leaf.valid_until, now) < certs::RENEW_DAYS;
        if is_due {
            make_certs(&self.dir, &self.file)?;
        }
        Ok(is_due)
    }
}

/// Undoes [`Place::prepare_log_lock`].
fn remove_lock_link(log_dir: &Path) {
    let link = log_dir.join(LOG_LOCK);
    if let Ok(local) = fs::read_link(&link)
        && local.file_name().is_some_and(|name| name.to_string_lossy().starts_with(LOCAL_LOCK_PREFIX))
    {
        let _ = fs::remove_file(local);
        let _ = fs::remove_file(link);
    }
}

/// Creates a launcher's directory with its `logs`, or makes an existing one private.
pub fn create_dir(dir: &Path) -> Result<()> {
    private::create_dir(dir).with_context(|| dir.display().to_string())?;
    private::create_dir(&dir.join("logs")).with_context(|| dir.display().to_string())
}

/// Where the output of a process goes.
pub fn log(dir: &Path, name: &str) -> PathBuf {
    dir.join("logs").join(format!("{name}.log"))
}

/// What the file will say; ports of a former start are kept where they are free.
fn describe(args: &UpArgs, dir: &Path, former: Option<ClusterFile>, http: SocketAddr) -> Result<ClusterFile> {
    let founders = names(Role::Coordinator, args.coordinators);
    let known = former.iter().flat_map(|file| file.coordinators.clone());
    let (later, known): (Vec<_>, Vec<_>) = known.partition(|entry| entry.joined);
    if former.is_some() && known.len() != founders.len() {
        let (was, is) = (known.len(), founders.len());
        let message = format!("{} holds a cluster of {was} coordinators, not {is}", dir.display());
        return Err(Exit::Conflict.hinted(message, format!("give --coordinators {was} to keep its state, or another --dir")));
    }
    let fresh = founders.into_iter().zip(1..).skip(known.len());
    let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
    let fresh = fresh.map(|(name, id)| CoordinatorEntry::new(id, name, nowhere));
    let mut coordinators: Vec<CoordinatorEntry> = known.into_iter().chain(fresh).chain(later).collect();
    let ports = match args.listen.filter(|listen| listen.port() != 0) {
        Some(first) => consecutive_ports(first, coordinators.len())?,
        None => {
            let ip = args.listen.map_or(Ipv4Addr::LOCALHOST.into(), |listen| listen.ip());
            free_ports(ip, &coordinators.iter().map(|entry| entry.quic).collect::<Vec<_>>())?
        }
    };
    for (entry, port) in coordinators.iter_mut().zip(ports) {
        (entry.quic, entry.http, entry.pid) = (port, None, None);
    }
    let node = |kind: Role, count| {
        names(kind, count).into_iter().map(move |name| NodeEntry { name, kind: kind.as_str().into(), pid: None })
    };
    let (certs, (prefill, decode)) = (dir.join("certs"), args.layout());
    Ok(ClusterFile {
        version: VERSION,
        cluster: former.map_or_else(|| "local".into(), |file| file.cluster),
        model: args.model.clone(),
        http: Some(http),
        admin_certs: certs.join(ADMIN),
        certs,
        pid: Some(std::process::id()),
        coordinators,
        nodes: node(Role::Prefill, prefill).chain(node(Role::Decode, decode + args.fetched_models.len() as u16)).collect(),
    })
}

/// The UDP ports from that of `first` on, which an operator can open in a firewall.
fn consecutive_ports(first: SocketAddr, count: usize) -> Result<Vec<SocketAddr>> {
    let ports: Vec<_> = (first.port()..=u16::MAX).take(count).map(|port| SocketAddr::new(first.ip(), port)).collect();
    if ports.len() < count {
        return Err(Exit::Usage.error(format!("--listen {first}: {count} coordinators need as many ports from this one on")));
    }
    ports.iter().try_for_each(|port| UdpSocket::bind(port).map(drop).with_context(|| format!("--listen: UDP {port}")))?;
    Ok(ports)
}

/// Free UDP ports at `ip`: the `wanted` ones where they are free. All are held until all are found, so that they differ.
fn free_ports(ip: IpAddr, wanted: &[SocketAddr]) -> Result<Vec<SocketAddr>> {
    let local = |port| SocketAddr::new(ip, port);
    let bind = |wanted: &SocketAddr| {
        let kept = Some(local(wanted.port())).filter(|wanted| wanted.port() != 0);
        let drawn = iter::repeat_with(|| local(rand::random_range(QUIET_PORTS))).take(DRAWN_PORTS_MAX);
        // The first that is free is taken.
        UdpSocket::bind(&*kept.into_iter().chain(drawn).chain([local(0)]).collect::<Vec<_>>())
    };
    let held = wanted.iter().map(bind).collect::<Result<Vec<_>, _>>().context("finding free UDP ports")?;
    held.iter().map(|socket| socket.local_addr().context("a socket's own address")).collect()
}

/// The authority is made once; certificates are issued anew at each start, so that they do not expire.
fn make_certs(dir: &Path, file: &ClusterFile) -> Result<()> {
    let certs = dir.join("certs");
    let authority =
        if certs.join("ca.key").exists() { Authority::load(&certs)? } else { Authority::create(&certs, &file.cluster)? };
    certs::issue(&authority, &certs, Role::Admin, ADMIN)?;
    for coordinator in file.coordinators.iter().filter(|entry| !entry.removed) {
        certs::issue(&authority, &certs, Role::Coordinator, &coordinator.name)?;
    }
    for node in &file.nodes {
        let role = if node.kind == Role::Prefill.as_str() { Role::Prefill } else { Role::Decode };
        certs::issue(&authority, &certs, role, &node.name)?;
    }

    let added = super::model_nodes::certificates(dir);
    for node in fs::read_dir(&added).into_iter().flatten() {
        certs::issue(&authority, &added, Role::Decode, &node?.file_name().to_string_lossy())?;
    }
    Ok(())
}

/// Whether a process lives that was started for the cluster in `dir`: its number may have gone to somebody else since.
pub fn was_told_of(dir: &Path, pid: u32) -> bool {
    let words = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    String::from_utf8_lossy(&words).contains(&*dir.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use millrace_net::pki::Identity;

    use super::*;

    fn args(extra: &str) -> UpArgs {
        UpArgs::parse_from("x --model m --http 127.0.0.1:1".split(' ').chain(extra.split_whitespace()))
    }

    fn http() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 8080))
    }

    #[tokio::test]
    async fn certificates_are_renewed_a_month_before_they_expire() {
        let scratch = tempfile::tempdir().unwrap();
        let place = Place::open(&args(&format!("--dir {}", scratch.path().join("c").display())), http()).await.unwrap();
        let serial = || Leaf::load(&place.file.certs.join(&place.file.nodes[0].name)).unwrap().1.serial;
        let first = serial();

        for (days, is_renewed) in [(330, false), (340, true)] {
            let then = SystemTime::now() + std::time::Duration::from_secs(days * 24 * 3600);
            assert_eq!((place.renew_certs(then).unwrap(), serial() != first), (is_renewed, is_renewed));
        }
    }

    #[tokio::test]
    async fn a_folder_is_kept_with_its_ports_and_used_by_one_at_a_time() {
        let scratch = tempfile::tempdir().unwrap();
        let named = args(&format!("--dir {}", scratch.path().join("c").display()));
        let first = Place::open(&named, http()).await.unwrap();
        let (dir, ports) = (first.dir.clone(), first.file.coordinators.iter().map(|c| c.quic).collect::<Vec<_>>());
        assert_eq!(ports.len(), 3);
        assert!(ports.iter().all(|address| QUIET_PORTS.contains(&address.port())), "{ports:?}");
        for name in ["admin", "coordinator-3", "prefill-2", "decode-1"] {
            assert_eq!(Identity::load(&dir.join("certs").join(name)).unwrap().me.name, name);
        }
        assert_eq!(Exit::of(&Place::open(&named, http()).await.unwrap_err()), Exit::Conflict);
        drop(first);
        assert_eq!(ClusterFile::load(&dir).unwrap().pid, None, "it does not run");
        let again = Place::open(&named, http()).await.unwrap();
        assert_eq!(again.file.coordinators.iter().map(|c| c.quic).collect::<Vec<_>>(), ports);
        drop(again);
        let other = UpArgs { coordinators: 1, ..named };
        assert!(Place::open(&other, http()).await.unwrap_err().to_string().contains("3 coordinators"));
    }

    #[tokio::test]
    async fn a_nameless_folder_is_gone_afterwards() {
        let place = Place::open(&args(""), http()).await.unwrap();
        let dir = place.dir.clone();
        assert!(dir.join(FILE).exists());
        drop(place);
        assert!(!dir.exists());
    }

    #[tokio::test]
    async fn replicas_that_came_and_went_are_remembered() {
        let scratch = tempfile::tempdir().unwrap();
        let named = args(&format!("--dir {}", scratch.path().join("c").display()));
        let mut place = Place::open(&named, http()).await.unwrap();
        let seen = |place: &Place, ids: &[u64]| -> Vec<CoordinatorEntry> {
            place.file.coordinators.iter().filter(|entry| ids.contains(&entry.id)).cloned().collect()
        };
        assert_eq!(place.follow(&[]), Changes::default(), "nothing is known");
        let founders = seen(&place, &[1, 2, 3]);
        assert_eq!(place.follow(&founders), Changes::default(), "nothing is new");
        let own = free_ports(http().ip(), &[SocketAddr::from(([127, 0, 0, 1], 0))]).unwrap()[0];
        let new = |id: u64, address| CoordinatorEntry::new(id, format!("coordinator-{id}"), address);
        let elsewhere = new(5, SocketAddr::from(([10, 0, 0, 5], 7000)));
        let changes = place.follow(&[founders, vec![new(4, own), elsewhere]].concat());
        assert_eq!((changes.came.len(), changes.came[0].id, changes.went.len()), (1, 4, 0), "another machine's is not ours");
        place.issue(&changes.came[0]).unwrap();
        assert!(Identity::load(&place.dir.join("certs/coordinator-4")).is_ok());
        let rest = seen(&place, &[1, 3, 4]);
        assert_eq!(place.follow(&rest).went, ["coordinator-2"]);
        assert_eq!(place.follow(&rest), Changes::default(), "once");
        drop(place);
        let again = Place::open(&named, http()).await.unwrap();
        let all = again.file.coordinators.iter().map(|entry| (entry.id, entry.joined, entry.removed));
        assert_eq!(all.collect::<Vec<_>>(), [(1, false, false), (2, false, true), (3, false, false), (4, true, false)]);
        assert_eq!(again.file.coordinators[3].quic, own, "where the log says that it listens");
    }
}
