//! `millctl serve --nnodes`: one node whose ranks span hosts, with vLLM's flags.
//!
//! Host 0 runs the cluster. Each other host runs only its part of the node, with a copy of that node's certificate.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use millrace_net::pki::Identity;
use millrace_options::HostFlags;
use millrace_types::message::Role;

use super::model::Settings;
use super::process::Spec;
use super::{UpArgs, binaries, join};
use crate::exit::Exit;
use crate::running;

const NODE: &str = "decode-1";

#[derive(Args, Clone, Debug)]
pub struct HostArgs {
    #[command(flatten)]
    flags: HostFlags,
    /// On the other hosts: a copy of the directory certs/decode-1 of host 0
    #[arg(long, value_name = "DIR")]
    certs: Option<PathBuf>,
    /// Implied by --node-rank above 0
    #[arg(long, hide = true)]
    headless: bool,
    /// As --master-addr
    #[arg(long, hide = true, conflicts_with = "master_addr")]
    data_parallel_address: Option<String>,
    /// As --master-port
    #[arg(long, hide = true, conflicts_with = "master_port")]
    data_parallel_rpc_port: Option<u16>,
    /// Data-parallel ranks on each host, which gives --nnodes
    #[arg(long, hide = true, conflicts_with = "nnodes", requires = "data_parallel_size", value_parser = clap::value_parser!(u16).range(1..))]
    data_parallel_size_local: Option<u16>,
    /// This host's first data-parallel rank, which gives --node-rank
    #[arg(long, hide = true, conflicts_with = "node_rank", requires = "data_parallel_size_local")]
    data_parallel_start_rank: Option<u16>,
}

impl HostArgs {
    pub(crate) const fn is_follower(&self) -> bool {
        self.flags.node_rank > 0
    }

    /// What host 0 tells the user.
    pub fn instructions(&self, dir: &Path) -> Option<String> {
        let certs = dir.join("certs").join(NODE);
        (self.flags.nnodes > 1)
            .then(|| format!("copy {} to the other hosts, and name the copy there with --certs", certs.display()))
    }

    /// Reads vLLM's data-parallel spellings as the others.
    fn translate(&mut self, data_ranks: u16) -> Result<(), String> {
        let flags = &mut self.flags;
        flags.master_addr = flags.master_addr.take().or(self.data_parallel_address.take());
        flags.master_port = self.data_parallel_rpc_port.unwrap_or(flags.master_port);
        let Some(local) = self.data_parallel_size_local else { return Ok(()) };
        let start = self.data_parallel_start_rank.unwrap_or(0);
        if !data_ranks.is_multiple_of(local) || !start.is_multiple_of(local) {
            return Err(format!(
                "--data-parallel-size-local {local} must divide --data-parallel-size and --data-parallel-start-rank"
            ));
        }
        (flags.nnodes, flags.node_rank) = (data_ranks / local, start / local);
        Ok(())
    }
}

/// Checks the flags, and passes them on to the node.
pub fn apply(args: &mut UpArgs) -> Result<()> {
    let data_ranks = args.nodes.data_parallel_size().unwrap_or(1);
    args.hosts.translate(data_ranks).map_err(|reason| Exit::Usage.error(reason))?;
    let HostFlags { nnodes, node_rank, master_addr, master_port, .. } = args.hosts.flags.clone();
    let refuse = |message: &str| Err(Exit::Usage.error(message.to_owned()));
    let master = match master_addr {
        _ if node_rank >= nnodes => return refuse(&format!("--node-rank {node_rank} must be below --nnodes {nnodes}")),
        _ if node_rank == 0 && args.hosts.headless => {
            return refuse("--headless needs --node-rank above 0; add a replica with `millctl join`");
        }
        _ if node_rank == 0 && args.hosts.certs.is_some() => return refuse("--certs needs --node-rank above 0"),
        _ if nnodes == 1 => return Ok(()),
        _ if args.prefill.is_some_and(|count| count > 0) || args.decode.is_some_and(|count| count > 1) => {
            return refuse("with --nnodes the hosts run one node; give --prefill 0 --decode 1, and add others with `millctl join`");
        }
        None => return refuse("--nnodes above 1 needs --master-addr, the name or IP address of host 0"),
        Some(master) => master,
    };
    if node_rank > 0 {
        let hint = "host 0 prints the directory to copy when it starts";
        let certs = args.hosts.certs.as_ref().ok_or_else(|| Exit::Usage.hinted("--node-rank above 0 needs --certs", hint))?;
        Identity::load(certs).with_context(|| format!("--certs {}", certs.display()))?;
    }
    // Each data-parallel rank joins the cluster.
    if args.listen.is_none() && (data_ranks > 1 || node_rank > 0) {
        args.listen =
            Some(join::parse_listen(&master).map_err(|reason| Exit::Usage.error(format!("--master-addr {master}: {reason}")))?);
    }
    args.nodes.hosts = nnodes;
    let words = format!("--nnodes={nnodes} --node-rank={node_rank} --master-addr={master} --master-port={master_port}");
    args.nodes.forward(words.split(' ').map(str::to_owned));
    Ok(())
}

/// Runs this host's ranks until a signal. The model has been fetched.
pub async fn follow(args: &UpArgs) -> Result<()> {
    let (leader, certs) = args.listen.zip(args.hosts.certs.as_ref()).context("a follower knows its leader")?;
    let HostFlags { node_rank, master_port, .. } = args.hosts.flags;
    let (dir, _lock) =
        join::open_dir(args.dir.clone().or_else(|| running::own_dir(&format!("host-{master_port}-{node_rank}")))).await?;
    let coordinator = |id: u16| format!("{id}={}", SocketAddr::new(leader.ip(), leader.port().saturating_add(id - 1)));
    let own = vec![
        "--cluster=local".into(),
        format!("--certs={}", std::path::absolute(certs)?.display()),
        format!("--coordinators={}", (1..=args.coordinators).map(coordinator).collect::<Vec<_>>().join(",")),
        format!("--listen={}", SocketAddr::new(address_towards(leader)?, 0)),
        "--health=127.0.0.1:0".into(),
    ];
    let node = (Role::Decode, NODE);
    let flags = [own, Settings::checked(args)?.node_flags(&args.model), args.nodes.flags(&dir, &[node], None)?.concat()].concat();
    join::keep(Spec::new((&binaries()?, &dir), node, flags, !args.nodes.no_restart), &args.nodes).await
}

/// This machine's address on the route to `peer`. Nothing is sent.
fn address_towards(peer: SocketAddr) -> Result<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer).with_context(|| format!("the route to {}", peer.ip()))?;
    Ok(socket.local_addr()?.ip())
}
