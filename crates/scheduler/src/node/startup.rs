//! When a node with storage starts to take requests: once the router can find the blocks that an earlier process stored.
//!
//! It scans its storage, joins, and publishes what it found. Gateways are told to wait for that. An assignment that comes
//! earlier is refused as if the pool were full: its gateway places the request again and blames no node.

use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::Frame;

use super::{Node, NodeOutput};
use crate::publish::Publisher;

/// After this long the node joins without the storage that has not opened. Its blocks are published when it does.
const SCAN_TIMEOUT_US: u64 = 10_000_000;
/// After this long as a member it takes requests, even if the log has not applied all its blocks.
const INDEX_TIMEOUT_US: u64 = 10_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Startup {
    /// Does not ask to join. The timeout runs from the first turn.
    Scanning {
        until: Option<Time>,
    },
    Joining,
    Indexing {
        until: Time,
    },
    /// Final: a node that joins again keeps serving.
    Ready,
}

impl Node {
    /// Whether it has joined and takes requests.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.startup == Startup::Ready && self.joined().is_some()
    }

    /// Whether its weights wait for a switch. It then takes requests, but an orchestrator must not count on it.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.is_standby == Some(true)
    }

    /// A node that has been ready stays so, since coordinators differ during a rollout.
    pub(super) fn on_standby(&mut self, is_standby: bool) {
        if !is_standby || self.is_standby.is_none() && self.joined().is_none() {
            self.is_standby = Some(is_standby);
        }
    }

    /// Comes before anything else that is sent to a replica.
    pub(super) fn announce_startup(&mut self, link: LinkNo) {
        if self.startup != Startup::Ready {
            self.effects.push_back(NodeOutput::Send(link, Frame::Indexing));
        }
    }

    /// Comes before the uplinks' turn, which joins and publishes.
    pub(super) fn turn_startup(&mut self) {
        let now = self.now;
        if let Startup::Scanning { until } = &mut self.startup {
            let until = *until.get_or_insert(now.after(SCAN_TIMEOUT_US));
            if self.stores.is_opening() && now < until {
                return self.uplinks.join_at(until);
            }
            self.uplinks.join_at(now);
            self.startup = Startup::Joining;
        }
        let Some((_, epoch)) = self.joined() else { return };
        if self.startup == Startup::Joining {
            self.startup = Startup::Indexing { until: now.after(INDEX_TIMEOUT_US) };
        }
        // Heartbeats cause the turn that notices the timeout.
        let Startup::Indexing { until } = self.startup else { return };
        let is_listed = !self.stores.is_scanning();
        let applied = self.uplinks.publisher.as_ref().and_then(Publisher::settled).filter(|_| is_listed);
        if applied.is_some() || now >= until {
            self.startup = Startup::Ready;
            // The router reads a disk only if it has the node's report of it.
            self.send_report();
            self.effects.extend(self.uplinks.all().map(|link| NodeOutput::Send(link, Frame::Indexed(epoch, applied.unwrap_or(0)))));
        }
    }
}
