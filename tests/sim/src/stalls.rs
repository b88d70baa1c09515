//! I21: no stream stands still while a node that could serve it is idle.
//!
//! Faults stall streams for good reasons, so this is checked only where there has been none for a while.

use std::collections::BTreeMap;

use millrace_types::ids::Time;

use crate::event::{Client, Host};
use crate::plan::REPLICAS;
use crate::world::World;

const LOOK_INTERVAL_US: u64 = 100_000;
/// By then every outage has ended, and every node has joined again.
const RECOVERY_US: u64 = 25_000_000;
/// The longest stall in a world of any speed, whose KV transfers may take seconds.
const STALL_MAX_US: u64 = 8_000_000;

#[derive(Debug, Default)]
pub(crate) struct Stalls {
    /// A tighter bound, for a world whose speed is known.
    pub(crate) stall_max_us: Option<u64>,
    /// The longest stall that was seen, beside an idle node or not.
    pub(crate) longest_us: u64,
    next_look: Time,
    /// The tokens that each stream has, and since when.
    streams: BTreeMap<Client, (usize, Time)>,
    /// Since when each node has had no sequence.
    idle: BTreeMap<Host, Time>,
}

impl Stalls {
    pub(crate) fn disturb(&mut self, now: Time) {
        self.next_look = now.after(RECOVERY_US);
        self.streams.clear();
        self.idle.clear();
    }
}

impl World {
    pub(crate) fn look_for_stalls(&mut self) {
        let (now, faults) = (self.now, &self.plan.faults);
        if now < self.stalls.next_look || faults.cut + faults.damaged + faults.engine > 0 || self.quic.is_some() && faults.lost > 0
        {
            return;
        }
        let since = |host| self.stalls.idle.get(&host).copied().unwrap_or(now);
        let idle = (REPLICAS..self.hosts.len()).filter(|host| self.could_decode(*host)).map(|host| (host, since(host))).collect();
        let progress = |id: &Client| {
            let tokens = self.gateway.requests[id].delivered();
            let known = self.stalls.streams.get(id).copied().filter(|(known, _)| *known == tokens);
            (tokens > 1).then_some((*id, known.unwrap_or((tokens, now))))
        };
        let streams = self.gateway.live.iter().filter_map(progress).collect();
        let stalls = &mut self.stalls;
        (stalls.next_look, stalls.idle, stalls.streams) = (now.after(LOOK_INTERVAL_US), idle, streams);
        let Some((id, (_, since))) = stalls.streams.iter().min_by_key(|(_, (_, since))| *since) else { return };
        stalls.longest_us = stalls.longest_us.max(now.since(*since));
        for (host, idle_since) in &stalls.idle {
            let both_us = now.since(*since.max(idle_since));
            let name = &self.hosts[*host].name;
            assert!(both_us <= stalls.stall_max_us.unwrap_or(STALL_MAX_US), "I21: request {id} stands still while {name} is idle");
        }
    }

    /// An idle decode node. One that is draining counts, since its sequences could have stayed.
    fn could_decode(&self, host: Host) -> bool {
        let is_decode_node = host >= REPLICAS + self.plan.nodes_per_role;
        let node = self.hosts[host].node().filter(|node| is_decode_node && node.machine.joined().is_some());
        node.is_some_and(|node| node.machine.batch().is_idle())
    }
}
