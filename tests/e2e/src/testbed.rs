//! What the processes of one test share: a turn, a folder with their logs and certificates, and the flags that make them one cluster.

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use millctl::cluster_file::{ClusterFile, CoordinatorEntry, VERSION};
use millrace_net::pki::Authority;
use millrace_proxy as front;
use millrace_proxy::Gateway;
use millrace_types::message::Role;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::launch::{Launch, Process};
use crate::turns::{self, Turn};

/// The name of the cluster.
pub const CLUSTER: &str = "local";

/// The place where a test runs processes. Drop them first. Its methods panic when its folder cannot be written.
#[derive(Debug)]
pub struct Testbed {
    proxies: JoinSet<()>,
    dir: TempDir,
    _turn: Turn,
}

impl Testbed {
    /// Waits for a shared turn, unless the test has one.
    pub async fn new() -> Self {
        Self { _turn: turns::shared().await, dir: TempDir::new().expect("a scratch directory"), proxies: JoinSet::new() }
    }

    /// Its folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A path in its folder.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir().join(name)
    }

    /// The folder `certs/NAME`, with a certificate that is issued on first use.
    #[must_use]
    pub fn certs(&self, role: Role, name: &str) -> PathBuf {
        let (all, own) = (self.path("certs"), self.path("certs").join(name));
        if !own.exists() {
            let authority = if all.exists() { Authority::load(&all) } else { Authority::create(&all, CLUSTER) };
            authority.and_then(|authority| authority.issue(role, name, &own)).expect("a certificate");
        }
        own
    }

    /// Makes `launch` a member of the cluster under this name.
    pub fn member(&self, launch: Launch, role: Role, name: &str) -> Launch {
        launch.args(["--name", name, "--cluster", CLUSTER]).flag("--certs", self.certs(role, name))
    }

    /// Makes `launch` the member `coordinator-ID`, with QUIC and HTTP at one address and its Raft log in a folder of its name.
    pub fn coordinator(&self, launch: Launch, id: usize, at: SocketAddr) -> Launch {
        let name = format!("coordinator-{id}");
        let launch = self.member(launch, Role::Coordinator, &name).flag("--dir", self.path(&name));
        launch.words(&format!("--id {id} --listen {at} --http {at}"))
    }

    /// Starts a process that logs to `NAME.log`, and ends even if the test's process is killed.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn start(&self, name: &str, launch: Launch) -> Result<Process, String> {
        launch.args(["--exit-with-parent"]).spawn(self.path(&format!("{name}.log")))
    }

    /// What `millctl` needs to find the coordinators at these addresses.
    #[must_use]
    pub fn cluster_file(&self, coordinators: &[SocketAddr]) -> ClusterFile {
        let entry = |(id, address): (u64, &SocketAddr)| CoordinatorEntry::new(id, format!("coordinator-{id}"), *address);
        ClusterFile {
            version: VERSION,
            cluster: CLUSTER.into(),
            model: crate::tiny_model(),
            http: None,
            certs: self.path("certs"),
            admin_certs: self.certs(Role::Admin, "admin"),
            pid: None,
            coordinators: (1..).zip(coordinators).map(entry).collect(),
            nodes: Vec::new(),
        }
    }

    /// `millctl` with the words of `line`, for the cluster whose file was saved in the folder.
    pub fn millctl(&self, line: &str) -> Launch {
        Launch::new("millctl").words(line).env([("MILLRACE_DIR", self.dir())])
    }

    /// Runs a failover proxy in this process, and returns its address.
    pub async fn proxy(&mut self, gateways: watch::Receiver<Vec<Gateway>>) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("a port");
        let address = listener.local_addr().expect("a bound socket has an address");
        self.proxies.spawn(front::serve(listener, gateways, std::future::pending()));
        address
    }
}

/// The value of `--peers` and `--coordinators`, for the ids from 1.
pub fn peers(addresses: impl IntoIterator<Item = impl Display>) -> String {
    (1..).zip(addresses).map(|(id, address)| format!("{id}={address}")).collect::<Vec<_>>().join(",")
}

/// The program that has a role.
#[must_use]
pub fn program(role: Role) -> String {
    if role == Role::Coordinator { "coordinator".into() } else { format!("{}-node", role.as_str()) }
}
