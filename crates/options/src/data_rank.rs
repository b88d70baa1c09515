//! Which data-parallel rank a process belongs to, and how that changes its flags. All ranks of a host have one command line.

use millrace_types::rank_name::rank_name;

use crate::{HostFlags, NodeFlags, ParallelFlags};

/// Between the ports of a host's ranks. It leaves room for a data port beside each QUIC port.
const PORT_STRIDE: usize = 2;

/// A rank of a data-parallel group. Each host has an equal run of consecutive ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DataRank {
    /// In the group.
    pub index: usize,
    /// Ranks of each host.
    pub per_host: usize,
}

impl DataRank {
    /// Set for the ranks that a host's first one starts. It holds their index.
    pub const VARIABLE: &str = "MILLRACE_INTERNAL_DATA_RANK";

    /// That of this process, which runs on `host` of `hosts`. `None` without data parallelism.
    #[must_use]
    pub fn of(flags: &ParallelFlags, host: usize, hosts: usize) -> Option<Self> {
        let per_host = (usize::from(flags.data_parallel_size) / hosts).max(1);
        let told = std::env::var(Self::VARIABLE).ok().and_then(|index| index.parse().ok());
        (flags.data_parallel_size > 1).then(|| Self { index: told.unwrap_or(host * per_host), per_host })
    }

    /// Among the ranks of its host. The first starts the others.
    #[must_use]
    pub const fn local_index(self) -> usize {
        self.index % self.per_host
    }

    /// Gives it a name, ports and a disk tier of its own.
    ///
    /// # Errors
    /// A port is out of range.
    pub fn apply(self, node: &mut NodeFlags, hosts: &mut HostFlags) -> Result<(), String> {
        hosts.data_rank = Some(self);
        node.name = rank_name(&node.name, self.index);
        // The standard input of the others is their link to the first.
        node.exit_with_parent &= self.local_index() == 0;
        for address in [&mut node.listen].into_iter().chain(&mut node.health) {
            address.set_port(self.port(address.port())?);
        }
        for port in [&mut node.lanes_port].into_iter().chain(&mut node.advertise_lanes_port) {
            *port = self.port(*port)?;
        }
        if let Some(address) = &mut node.advertise {
            let text = address.to_string();
            let (host, port) =
                text.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?))).ok_or("--advertise has no port")?;
            *address = format!("{host}:{}", self.port(port)?).parse().map_err(|error| format!("--advertise: {error}"))?;
        }
        node.tiers.kv_disk.iter_mut().for_each(|path| path.push(format!("dp{}", self.index)));
        node.tiers.kv_disk_size.iter_mut().for_each(|size| size.0 /= self.per_host as u64);
        Ok(())
    }

    /// Port 0 stays, which picks a free one.
    fn port(self, first: u16) -> Result<u16, String> {
        let port = usize::from(first) + if first == 0 { 0 } else { PORT_STRIDE * self.local_index() };
        port.try_into().map_err(|_| format!("data-parallel rank {} needs port {port}; use a lower port than {first}", self.index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rank_of_a_host_has_its_own_name_ports_and_disk() {
        let mut node = NodeFlags { name: "d".into(), lanes_port: 7001, exit_with_parent: true, ..NodeFlags::default() };
        (node.advertise, node.health) = ("[::1]:7000".parse().ok(), "0.0.0.0:9090".parse().ok());
        (node.tiers.kv_disk, node.tiers.kv_disk_size) = (Some("/kv".into()), Some(bytesize::ByteSize(100)));
        let rank = DataRank { index: 7, per_host: 4 };
        rank.apply(&mut node, &mut HostFlags::default()).unwrap();
        assert_eq!((node.name.as_str(), node.exit_with_parent), ("d:dp7", false));
        assert_eq!([node.listen.port(), node.lanes_port, node.health.unwrap().port()], [0, 7007, 9096]);
        assert_eq!(node.advertise.unwrap().to_string(), "[::1]:7006");
        assert_eq!((node.tiers.kv_disk.unwrap(), node.tiers.kv_disk_size.unwrap().0), ("/kv/dp7".into(), 25));
        assert!(rank.port(65_530).unwrap_err().contains("needs port 65536"));
    }
}
