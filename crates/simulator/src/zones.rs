//! Sites: each pair has one link in each direction, which all its nodes share, and a delay. Nothing is lost on it.

use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::{Frame, PathSample};

use crate::network::End;
use crate::node::Host;
use crate::{Setup, SetupError, Simulator};

/// The nodes that are not at the coordinators' site.
#[derive(Clone, Debug)]
pub struct Zones {
    /// Each zone's name and nodes. `prefill` and `decode` stand for a whole pool.
    pub members: Vec<(String, Vec<String>)>,
    /// Of the link from any zone to any other.
    pub bytes_per_s: f64,
    /// Its round trip.
    pub rtt_us: u64,
    /// The coordinator's `--max-cross-zone-gbps`.
    pub cap_bytes_per_s: Option<f64>,
}

impl Default for Zones {
    fn default() -> Self {
        Self { members: Vec::new(), bytes_per_s: 1.25e9, rtt_us: 30_000, cap_bytes_per_s: None }
    }
}

impl Zones {
    pub(crate) fn assign(&self, hosts: &mut [Host]) -> Result<(), SetupError> {
        for (zone, word) in self.members.iter().flat_map(|(zone, words)| words.iter().map(move |word| (zone, word))) {
            let mut named = hosts
                .iter_mut()
                .filter(|host| host.stats.name.split(':').next() == Some(word) || host.role.as_str() == word)
                .peekable();
            if named.peek().is_none() {
                return Err(SetupError(format!("zone {zone}: there is no node {word:?}; they are prefill-N and decode-N")));
            }
            for host in named {
                if !host.zone.is_empty() && host.zone != *zone {
                    return Err(SetupError(format!("{} is in two zones, {} and {zone}", host.stats.name, host.zone)));
                }
                host.zone.clone_from(zone);
            }
        }
        Ok(())
    }
}

impl Setup {
    /// The cap in the bytes that gateways count; see [`Self::nominal_layout`].
    pub(crate) fn nominal_cap(&self) -> Option<u64> {
        let real_bytes = self.with_head_kv(self.model.layout.cell_bytes() as u64);
        self.zones.cap_bytes_per_s.map(|cap| (cap * self.nominal_layout().cell_bytes() as f64 / real_bytes as f64).ceil() as u64)
    }
}

impl Simulator {
    pub(crate) fn has_zones(&self) -> bool {
        !self.setup.zones.members.is_empty()
    }

    /// What the way from one end to the other takes beyond that within a zone.
    pub(crate) fn distance_us(&self, from: End, to: End) -> u64 {
        let zone = |end| if let End::Node(host) = end { self.hosts[host].zone.as_str() } else { "" };
        if self.has_zones() && zone(from) != zone(to) { self.setup.zones.rtt_us / 2 } else { 0 }
    }

    /// When bytes that leave now have reached the receiver's zone.
    pub(crate) fn cross(&mut self, from: usize, to: usize, bytes: u64) -> Time {
        if self.hosts[from].zone == self.hosts[to].zone {
            return self.now;
        }
        self.hosts[from].stats.cross_zone_bytes += bytes;
        let busy = self.network.crossings.entry((self.hosts[from].zone.clone(), self.hosts[to].zone.clone())).or_default();
        *busy = self.now.max(*busy).after((bytes as f64 * 1e6 / self.setup.zones.bytes_per_s).ceil() as u64);
        busy.after(self.setup.zones.rtt_us / 2)
    }

    /// Does nothing unless `link` leads to a coordinator.
    pub(crate) fn send_details(&mut self, host: usize, link: LinkNo, paths: Vec<PathSample>) {
        let Some(to @ End::Coordinator(_)) = self.network.other_end(link, End::Node(host)) else { return };
        let Some(process) = &self.hosts[host].process else { return };
        let mut details = process.machine.details();
        details.rtt_us = 2 * self.distance_us(End::Node(host), to);
        details.paths = paths;
        details.data_parallel = self.group_details(host);
        self.send(link, End::Node(host), Frame::NodeDetails(details));
    }

    pub(crate) fn report_paths(&mut self, host: usize) {
        let has_zones = self.has_zones();
        let process = self.hosts[host].process.as_mut().filter(|_| has_zones);
        if let Some(paths) = process.and_then(|process| process.machine.take_path_samples()) {
            self.network.links_of(host).into_iter().for_each(|link| self.send_details(host, link, paths.clone()));
        }
    }
}
