//! What can go wrong in these worlds, how it begins and ends, and how long the cluster may take to recover.

use millrace_cluster::cluster::NodeState;
use millrace_scheduler::node::NodeInput;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::Evict;

use super::ledger::Place;
use super::{Action, Histories};
use crate::callers::tenant_key;
use crate::event::Host;
use crate::tiers::HOSTS;
use crate::tiers::net::{Cut, End};

/// Storage that is silent for longer may lose the blocks that wait for their write, and its node may take it down.
const LONG_PAUSE_US: u64 = 2_000_000;
/// How often a restart looks whether its node is ready.
const READY_POLL_US: u64 = 100_000;

/// Something that is wrong for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// The host's storage answers nothing.
    StoragePause(Host),
    /// The host's storage takes so many microseconds to read a block.
    SlowReads(Host, u64),
    /// It takes so many to write one.
    SlowWrites(Host, u64),
    /// Packets are dropped.
    Cut(Cut),
    /// The node's links to other nodes are closed once.
    LinkReset(Host),
    /// The node gets SIGSTOP, and later SIGCONT.
    Freeze(Host),
    /// The node gets SIGTERM. Its time runs from the end of the process to the start of the next.
    Stop(Host),
    /// The same with SIGKILL.
    Kill(Host),
    /// An operator drains the node, and later uncordons it.
    Drain(Host),
    /// The gateway of this number is down.
    GatewayDown(usize),
    /// An operator evicts the blocks of this tenant everywhere.
    Deletion(usize),
}

impl Trouble {
    /// Whether it ends the process on a host.
    pub(super) fn ends(self, host: Host) -> bool {
        self == Self::Stop(host) || self == Self::Kill(host)
    }

    /// Whether it keeps two processes from talking while both run.
    pub(super) fn separates(self, one: End, other: End) -> bool {
        match self {
            Self::Cut(cut) => cut.separates(one, other),
            Self::Freeze(host) => [one, other].contains(&End::Node(host)),
            _ => false,
        }
    }

    pub(super) fn slows_reads_of(self, host: Host) -> bool {
        matches!(self, Self::SlowReads(own, _) if own == host)
    }

    pub(super) fn slows_writes_of(self, host: Host) -> bool {
        matches!(self, Self::SlowWrites(own, _) if own == host)
    }

    /// Whether a host's storage makes no progress in it.
    pub(super) fn pauses_storage_of(self, host: Host) -> bool {
        self == Self::StoragePause(host) || self == Self::Freeze(host)
    }
}

/// What becomes of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Damage {
    /// It loses its second half.
    Cut,
    /// It is gone.
    Deleted,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Incident {
    pub trouble: Trouble,
    pub from: Time,
    /// `None` while it lasts. A restart lasts until its node is ready.
    pub until: Option<Time>,
    planned_us: u64,
}

impl Incident {
    /// How long it has lasted by `now`.
    pub fn lasted_us(&self, now: Time) -> u64 {
        self.until.unwrap_or(now).since(self.from)
    }

    /// After this long the cluster must work as if nothing had happened.
    pub const fn recovery_us(&self) -> u64 {
        match self.trouble {
            Trouble::SlowReads(..) | Trouble::SlowWrites(..) => 70_000_000,
            Trouble::StoragePause(_) if self.planned_us > LONG_PAUSE_US => 20_000_000,
            // The longer a path has failed, the longer a router may avoid it.
            Trouble::Cut(_) | Trouble::Freeze(_) => 10_000_000 + self.planned_us,
            Trouble::GatewayDown(_) => 6_000_000,
            _ => 2_000_000,
        }
    }

    /// Whether it, or the recovery from it, overlaps the time from `since` to `until`.
    pub fn overlaps(&self, since: Time, until: Time) -> bool {
        self.from <= until && self.until.is_none_or(|end| end.after(self.recovery_us()) >= since)
    }

    /// Whether a host's storage cannot keep up with its engine in it.
    pub fn holds_up_writes_of(&self, host: Host) -> bool {
        self.trouble.slows_writes_of(host) || self.trouble.pauses_storage_of(host) && self.planned_us > LONG_PAUSE_US
    }
}

impl Histories {
    /// The incidents that have had an effect at any time from `since` on.
    pub(super) fn incidents_since(&self, since: Time) -> impl Iterator<Item = &Incident> {
        self.incidents.iter().filter(move |incident| incident.overlaps(since, self.world.now))
    }

    pub(super) fn happened(&self, since: Time, is_meant: impl Fn(Trouble) -> bool) -> bool {
        self.incidents_since(since).any(|incident| is_meant(incident.trouble))
    }

    /// What is wrong now.
    pub(super) fn troubles(&self) -> impl Iterator<Item = Trouble> {
        self.incidents.iter().filter(|incident| incident.until.is_none()).map(|incident| incident.trouble)
    }

    /// Begins an incident, and returns its number.
    pub(super) fn begin(&mut self, trouble: Trouble, lasts_us: u64) -> usize {
        self.trace(format_args!("{trouble:?} begins, for {lasts_us} us"));
        self.ledger.read_all(&self.world);
        let number = self.incidents.len();
        let until = self.world.now.after(lasts_us);
        self.incidents.push(Incident { trouble, from: self.world.now, until: None, planned_us: lasts_us });
        match trouble {
            Trouble::StoragePause(host) => self.world.storage.pause(host, until),
            Trouble::SlowReads(..) | Trouble::SlowWrites(..) | Trouble::Cut(_) => self.apply_troubles(),
            Trouble::LinkReset(host) => self.reset_links(host),
            Trouble::Drain(host) => _ = self.change_states(&[host], NodeState::Up, NodeState::Draining),
            Trouble::Freeze(host) => self.world.hosts[host].frozen_until = until,
            Trouble::Stop(host) => {
                self.world.tell(host, NodeInput::Stop);
                return number;
            }
            Trouble::Kill(host) => {
                self.world.hosts[host].node = None;
                self.world.abandon_links(End::Node(host));
                self.ledger.lose_pool(&self.world, host);
            }
            Trouble::GatewayDown(at) => {
                self.world.stop_replica(at);
                self.lose_gateway(at);
            }
            Trouble::Deletion(tenant) => self.delete_tenant(tenant),
        }
        self.schedule(lasts_us, Action::End(number));
        number
    }

    /// Ends an incident, or goes on with the restart that ends it.
    pub(super) fn end(&mut self, number: usize) {
        let trouble = self.incidents[number].trouble;
        match trouble {
            Trouble::Stop(host) | Trouble::Kill(host) if !self.is_ready(host) => {
                if self.world.hosts[host].node.is_none() {
                    self.world.start(host);
                }
                return self.schedule(READY_POLL_US, Action::End(number));
            }
            Trouble::GatewayDown(at) => {
                self.world.start_replica(at);
                self.world.coordinate(at, |_, _| {});
            }
            Trouble::Drain(host) => _ = self.change_states(&[host], NodeState::Draining, NodeState::Up),
            Trouble::Deletion(_) => {
                self.ledger.read_all(&self.world);
                self.ledger.set_deleting(None);
            }
            _ => {}
        }
        self.trace(format_args!("{trouble:?} ends"));
        self.incidents[number].until = Some(self.world.now);
        self.apply_troubles();
    }

    /// The process on a host has ended by itself.
    pub(super) fn on_exit(&mut self, host: Host) {
        self.trace(format_args!("{} has ended", HOSTS[host].0));
        self.ledger.read_all(&self.world);
        let stop = self.incidents.iter().position(|incident| incident.until.is_none() && incident.trouble == Trouble::Stop(host));
        let Some(number) = stop else { panic!("I3: {} ends by itself", HOSTS[host].0) };
        self.schedule(self.incidents[number].planned_us, Action::End(number));
    }

    /// Damages the file of a volume that has `block`. Returns whether there is one.
    pub(super) fn damage_file(&mut self, volume: Place, block: &BlockHash, damage: Damage) -> bool {
        let mut files = self.world.storage.files(volume.host()).into_iter();
        let Some((file, blocks)) = files.find(|(_, blocks)| blocks.contains(block)) else { return false };
        self.trace(format_args!("{volume:?}: a file of {} blocks is {damage:?}", blocks.len()));
        self.ledger.read_all(&self.world);
        self.ledger.damage(volume, &blocks);
        self.world.storage.damage(volume.host(), &file, damage == Damage::Cut);
        self.ledger.read(&self.world, volume);
        true
    }

    /// Gives the network and each host's storage the state that the open incidents call for.
    fn apply_troubles(&mut self) {
        let mut read_us = [self.block_read_us; HOSTS.len()];
        let mut write_us = [self.block_write_us; HOSTS.len()];
        let mut cuts = Vec::new();
        for trouble in self.troubles() {
            match trouble {
                Trouble::SlowReads(host, block_us) => read_us[host] = block_us,
                Trouble::SlowWrites(host, block_us) => write_us[host] = block_us,
                Trouble::Cut(cut) => cuts.push(cut),
                _ => {}
            }
        }
        self.world.cuts = cuts;
        for host in 0..HOSTS.len() {
            self.world.storage.set_rates(host, read_us[host], write_us[host]);
        }
    }

    fn reset_links(&mut self, host: Host) {
        for link in self.world.links_of(End::Node(host)) {
            if self.world.links[&link].is_between_nodes() {
                self.world.close(link);
            }
        }
    }

    fn delete_tenant(&mut self, tenant: usize) {
        self.ledger.set_deleting(Some(tenant));
        let what = Evict::Owner(tenant_key(tenant).owner());
        for host in 0..HOSTS.len() {
            self.world.order(host, what.clone());
        }
        self.hear_deletion(&what);
    }
}
