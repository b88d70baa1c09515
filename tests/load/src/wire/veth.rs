//! The paths of [`super`] across veth pairs between two network namespaces, as between pods: MTU 1500, and 9000 for comparison.
//!
//! veth passes a GSO batch on unsegmented, for TCP and UDP alike, as network cards with both offloads would.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use millload::network;
use millrace_net::lane::UNFRAGMENTED_DATAGRAM_MAX;
use millrace_types::message::Role;

use super::end::{ADDRESS_VARIABLE, CONNECTIONS_VARIABLE, Kind, Setup};
use super::{CELL_BYTES, End, JUMBO, Pair, certificates, end_command};
use crate::report::Row;

/// A veth pair: the sender's address ends in 1, the receiver's in 2.
struct Veth {
    mtu: &'static str,
    subnet: &'static str,
}

const ETHERNET: Veth = Veth { mtu: "1500", subnet: "10.77.0" };
const JUMBO_FRAMES: Veth = Veth { mtu: "9000", subnet: "10.77.1" };

/// Moves `mib` MiB in each of `runs` rounds over every path. Call it inside a namespace ([`network::inside`]), which the senders use.
///
/// # Errors
/// No namespace or veth pair can be made, a path failed, or bytes arrived that were not sent.
pub fn measure(runs: usize, mib: usize, out: &dyn Fn(Row)) -> Result<()> {
    ensure!(network::inside(), "no network namespace can be created here");
    let (dir, far) = (certificates()?, Namespace::create()?);
    [ETHERNET, JUMBO_FRAMES].iter().try_for_each(|veth| far.connect(veth))?;
    let ours = Setup { kind: Kind::Ours, cell_bytes: CELL_BYTES, bytes: mib << 20, datagram_max: JUMBO, digests: true };
    let start = |name, veth, kind, variables: &[_]| far.pair(dir.path(), name, veth, (Setup { kind, ..ours }, variables));
    let mut pairs = [
        start("ours", &ETHERNET, Kind::Ours, &[])?,
        far.pair(dir.path(), "ours, no fragments", &ETHERNET, (Setup { datagram_max: UNFRAGMENTED_DATAGRAM_MAX, ..ours }, &[]))?,
        start("TLS over TCP", &ETHERNET, Kind::Tls, &[])?,
        start("ours, 2 connections", &ETHERNET, Kind::Ours, &[(CONNECTIONS_VARIABLE, "2")])?,
        start("ours, 4 connections", &ETHERNET, Kind::Ours, &[(CONNECTIONS_VARIABLE, "4")])?,
        start("ours", &JUMBO_FRAMES, Kind::Ours, &[])?,
    ];
    for _ in 0..runs {
        pairs.iter_mut().try_for_each(Pair::round)?;
    }
    pairs.iter().flat_map(Pair::rows).for_each(out);
    let [ours, unfragmented, tls, ..] = &pairs;
    out(Row::new(format!("wire, {}, CPU s a GB, sender", ours.name), ours.values(|r| r.sender_cpu_s_per_gb)));
    out(Row::new(format!("wire, {}, CPU s a GB, receiver", ours.name), ours.values(|r| r.cpu_s_per_gb - r.sender_cpu_s_per_gb)));
    for other in [unfragmented, tls] {
        out(ours.ratio(other, "bytes a CPU second", |r| r.cpu_s_per_gb.recip()));
    }
    Ok(())
}

/// The receivers' network namespace. It lasts as long as the process that holds it.
struct Namespace {
    holder: End,
}

impl Namespace {
    fn create() -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", "echo ready; read _"]);
        let mut holder = End::start(command)?;
        holder.hear("ready").context("creating a second network namespace")?;
        Ok(Self { holder })
    }

    /// Runs the program that is given as the next argument in this namespace.
    fn enter(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.holder.child.id()));
        command
    }

    fn connect(&self, Veth { mtu, subnet }: &Veth) -> Result<()> {
        let (device, pid) = (format!("veth{mtu}"), self.holder.child.id());
        let up = |host| format!("ip address add {subnet}.{host}/24 dev {device} && ip link set dev {device} mtu {mtu} up");
        run(
            Command::new("sh").args(["-c", &format!("ip link add {device} type veth peer name {device} netns {pid} && {}", up(1))])
        )?;
        run(self.enter().args(["sh", "-c", &format!("ip link set lo up && {}", up(2))]))
    }

    fn pair(&self, dir: &Path, name: &str, veth: &Veth, (setup, variables): (Setup, &[(&str, &str)])) -> Result<Pair> {
        Pair::start(&format!("MTU {}, {name}", veth.mtu), |role, address| {
            let end = end_command(dir, setup, role, address)?;
            let (mut command, host) = if role == Role::Decode { (self.enter(), 2) } else { (Command::new("env"), 1) };
            command.arg(end.get_program()).args(end.get_args());
            command.env(ADDRESS_VARIABLE, format!("{}.{host}", veth.subnet)).env(CONNECTIONS_VARIABLE, "1");
            command.envs(variables.iter().copied());
            Ok(command)
        })
    }
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}
