//! What goes wrong in these worlds. One incident happens at a time, and most begin in the middle of a long load.

use millrace_core::ids::{AttemptId, Time};
use millrace_core::message::Evict;
use millrace_core::node::{LinkNo, NodeInput};

use super::causes::Cause;
use super::files::Volume;
use super::truth::Request;
use super::workload::BULK_TENANT;
use super::{Action, Histories};
use crate::callers::{TENANTS, tenant_key};
use crate::event::Host;
use crate::tiers::{Event, HOSTS};

/// An incident is aimed only at a load of at least so many blocks. It waits this long for one.
const LONG_LOAD_BLOCKS: usize = 200;
const AIM_US: u64 = 15_000_000;
/// Storage that is silent for longer may lose blocks that wait for their write.
const SILENCE_US: u64 = 2_000_000;
/// A node takes storage down that is silent for this long.
pub(super) const STALL_US: u64 = 10_000_000;
/// A node removes 2,048 blocks from its disk's index when it gets the order, and as many in each turn.
const LONG_DELETION_BLOCKS: usize = 2 * 2_048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    StoragePause,
    LinkPause,
    LinkCut,
    Stop,
    Kill,
    Deletion,
    Damage,
}

impl Kind {
    pub const ALL: [Self; 7] =
        [Self::StoragePause, Self::LinkPause, Self::LinkCut, Self::Stop, Self::Kill, Self::Deletion, Self::Damage];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The host's storage answers nothing.
    StoragePause(Host),
    /// The host's links to other nodes deliver nothing.
    LinkPause(Host),
    /// Those links break, and cannot be made again.
    LinkCut(Host),
    /// The node gets SIGTERM, and starts again after it has ended.
    Stop(Host),
    /// The same with SIGKILL.
    Kill(Host),
    /// An operator evicts the blocks of this tenant everywhere.
    Deletion(usize),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Incident {
    pub trouble: Trouble,
    pub from: Time,
    /// `None` while it lasts.
    pub until: Option<Time>,
}

impl Incident {
    /// How long it has lasted by `now`.
    pub fn lasted_us(&self, now: Time) -> u64 {
        self.until.unwrap_or(now).since(self.from)
    }

    /// How long its effects may outlast it.
    pub fn recovery_us(&self, now: Time) -> u64 {
        match self.trouble {
            // A tier that is down is opened again after 5 s.
            Trouble::StoragePause(_) if self.lasted_us(now) >= STALL_US => 8_000_000,
            // A node that did not answer is dialed again within 4 s.
            Trouble::LinkCut(_) => 4_500_000,
            _ => 1_000_000,
        }
    }

    /// Whether it or its effects have lasted into the time from `since` to `now`.
    pub fn touches(&self, since: Time, now: Time) -> bool {
        self.until.is_none_or(|until| until.after(self.recovery_us(now)) >= since)
    }

    /// Why blocks that are in no file may be lost in it.
    pub fn excuses_losses(&self, now: Time) -> Option<Cause> {
        match self.trouble {
            Trouble::StoragePause(_) if self.lasted_us(now) > SILENCE_US => Some(Cause::StorageSilent),
            Trouble::Kill(_) => Some(Cause::Crashed),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Incidents {
    /// Oldest first.
    pub all: Vec<Incident>,
    /// The kind of the next one, until it begins.
    next: Option<Kind>,
    /// Until when the next one waits for a load.
    aims_until: Option<Time>,
    /// The last one has not ended, or the cluster has not recovered from it.
    is_open: bool,
    /// The events that wait for its end.
    held_up: Vec<Event>,
}

impl Incidents {
    /// What is wrong now.
    pub fn current(&self) -> Option<Trouble> {
        self.all.last().filter(|incident| incident.until.is_none()).map(|incident| incident.trouble)
    }

    pub const fn is_quiet(&self) -> bool {
        !self.is_open
    }

    pub fn is_stopping(&self, host: Host) -> bool {
        self.current() == Some(Trouble::Stop(host))
    }
}

impl Histories {
    pub(super) fn prepare_incident(&mut self) {
        if self.shape.incidents.is_empty() {
            return;
        }
        let kind = self.world.random.pick(&self.shape.incidents);
        self.incidents.next = Some(kind);
        let is_aimed = !matches!(kind, Kind::Stop | Kind::Damage) || self.world.random.chance(400);
        if is_aimed {
            self.incidents.aims_until = Some(self.world.now.after(AIM_US));
        } else {
            self.strike(None);
        }
    }

    /// Begins the incident that waits for a long load, if this host has one. A deletion waits for another tenant's load from storage.
    pub(super) fn aim_incident(&mut self, host: Host) {
        let Some(aims_until) = self.incidents.aims_until else { return };
        let Some(node) = &self.world.hosts[host].node else { return };
        let is_target = |request: &Request| {
            let is_bystander = request.tenant != BULK_TENANT && request.route.holder.is_none();
            request.blocks_to_load >= LONG_LOAD_BLOCKS && (is_bystander || self.incidents.next != Some(Kind::Deletion))
        };
        let aim = node.machine.loading().find(|attempt| self.requests.get(attempt).is_some_and(is_target));
        if aim.is_some() || self.world.now >= aims_until {
            self.incidents.aims_until = None;
            let after_us = self.world.random.below(LONG_LOAD_BLOCKS as u64 * self.shape.read_block_us / 2);
            self.schedule(after_us, Action::Strike(aim));
        }
    }

    pub(super) fn strike(&mut self, aim: Option<AttemptId>) {
        let Some(kind) = self.incidents.next.take().filter(|_| !self.is_late()) else { return };
        let aim = aim.filter(|attempt| self.is_loading(*attempt));
        let route = aim.map(|attempt| self.requests[&attempt].route);
        let any_host = self.world.random.below(HOSTS.len() as u64) as Host;
        let source = route.map_or(any_host, |route| route.holder.map_or(route.prefill, |holder| holder.host));
        let reader = route.map_or(any_host, |route| self.world.random.pick(&[route.prefill, source]));
        // The bulk tenant needs time to fill the disks.
        if kind == Kind::Deletion && !self.would_delete_long(aim) && self.world.random.chance(850) {
            return self.schedule_incident();
        }
        self.reached.add(&format!("{kind:?}{}", if aim.is_some() { " during a load" } else { "" }), 1);
        match kind {
            Kind::StoragePause => {
                let lasts_us = self.world.random.pick(&[300_000, 1_500_000, 1_500_000, 3_000_000, 3_000_000, 13_000_000]);
                self.pause_storage(reader, self.world.now.after(lasts_us));
                self.open_incident(Trouble::StoragePause(reader), Some(lasts_us));
            }
            Kind::LinkPause => {
                let lasts_us = self.world.random.pick(&[300_000, 2_500_000, 2_500_000, 12_000_000]);
                self.open_incident(Trouble::LinkPause(source), Some(lasts_us));
            }
            Kind::LinkCut => self.cut_links(source),
            Kind::Stop => {
                self.open_incident(Trouble::Stop(source), None);
                self.world.tell(source, NodeInput::Stop);
            }
            Kind::Kill => {
                self.open_incident(Trouble::Kill(source), None);
                self.world.crash(source);
                self.watch_pool(source);
                self.on_exit(source);
            }
            Kind::Deletion => self.delete_tenant(aim),
            Kind::Damage => self.damage(aim),
        }
    }

    /// The incident ends.
    pub(super) fn relent(&mut self) {
        let now = self.world.now;
        let incident = self.incidents.all.last_mut().expect("an incident has begun");
        incident.until = Some(now);
        let recovery_us = incident.recovery_us(now);
        self.trace(format_args!("the incident ends"));
        self.schedule(recovery_us, Action::Recovered);
        for event in std::mem::take(&mut self.incidents.held_up) {
            self.handle(event);
        }
    }

    pub(super) fn recover(&mut self) {
        if self.ready_hosts().len() < HOSTS.len() {
            return self.schedule(100_000, Action::Recovered);
        }
        let incident = *self.incidents.all.last().expect("an incident has begun");
        if let Trouble::Deletion(tenant) = incident.trouble {
            self.excuse_tenant(tenant);
        } else if let Some(cause) = incident.excuses_losses(self.world.now) {
            self.excuse_unwritten(cause);
        }
        self.incidents.is_open = false;
        self.schedule_incident();
    }

    /// Returns the event, unless the incident delays it or makes it fail.
    pub(super) fn unless_held_up(&mut self, event: Event) -> Option<Event> {
        let is_held_up = match (self.incidents.current(), &event) {
            (_, Event::Start(_)) if self.is_closing => true,
            (Some(Trouble::Stop(_) | Trouble::Kill(_)), Event::Start(_)) => true,
            (Some(Trouble::LinkPause(host)), Event::Frame(link, ..)) => self.is_peer_link(*link, host),
            (Some(Trouble::LinkPause(host)), Event::Stream(_, _, job, ..)) => self.is_peer_link(job.link, host),
            (Some(Trouble::LinkCut(host)), Event::Dial(from, _, to)) if [*from, *to].contains(&host) => {
                self.world.tell(*from, NodeInput::DialFailed { name: HOSTS[*to].0.into(), reason: "no route".into() });
                return None;
            }
            _ => false,
        };
        if is_held_up {
            self.incidents.held_up.push(event);
            return None;
        }
        Some(event)
    }

    fn schedule_incident(&mut self) {
        let after_us = self.world.random.below(8_000_000);
        self.schedule(after_us, Action::Prepare);
    }

    /// Without `lasts_us`, the end of a process decides when the incident ends.
    fn open_incident(&mut self, trouble: Trouble, lasts_us: Option<u64>) {
        self.trace(format_args!("{trouble:?} begins"));
        self.incidents.all.push(Incident { trouble, from: self.world.now, until: None });
        self.incidents.is_open = true;
        if let Some(lasts_us) = lasts_us {
            self.schedule(lasts_us, Action::Relent);
        }
    }

    fn cut_links(&mut self, host: Host) {
        let lasts_us = self.world.random.pick(&[0, 0, 6_000_000]);
        self.open_incident(Trouble::LinkCut(host), Some(lasts_us));
        let links: Vec<LinkNo> = self.world.links.keys().copied().filter(|link| self.is_peer_link(*link, host)).collect();
        for link in links {
            self.world.cut(link);
        }
    }

    /// Whether the node that loads for `aim` would need several turns to delete the bulk tenant's blocks.
    fn would_delete_long(&self, aim: Option<AttemptId>) -> bool {
        let Some(attempt) = aim else { return false };
        let stored = self.stored();
        let on_disk = stored.on(Volume::Disk(self.requests[&attempt].route.prefill));
        on_disk.iter().filter(|block| self.ledger.tenant_of(block) == BULK_TENANT).count() > LONG_DELETION_BLOCKS
    }

    fn delete_tenant(&mut self, aim: Option<AttemptId>) {
        let tenant = if self.would_delete_long(aim) {
            self.reached.add("long deletions during another tenant's load", 1);
            BULK_TENANT
        } else {
            self.world.random.below(TENANTS.len() as u64) as usize
        };
        self.open_incident(Trouble::Deletion(tenant), Some(2_000_000));
        let what = Evict::Owner(tenant_key(tenant).owner());
        for host in 0..HOSTS.len() {
            self.world.order(host, what.clone());
        }
        self.hear_deletion(&what);
    }

    /// Damages a file of the history that is being loaded, or of any session's.
    fn damage(&mut self, aim: Option<AttemptId>) {
        let session = self.world.random.below(self.sessions.len() as u64) as usize;
        let history = aim.map_or(&self.sessions[session].blocks, |attempt| &self.requests[&attempt].blocks);
        let position = self.world.random.below(history.len().max(1) as u64) as usize;
        if let Some(block) = history.get(position).copied() {
            for volume in Volume::ALL {
                let is_cut = self.world.random.chance(500);
                let blocks = self.damage_file(volume, &block, is_cut);
                if !blocks.is_empty() {
                    let how = if is_cut { "cut" } else { "deleted" };
                    self.trace(format_args!("{volume:?}: the file of block {position} is {how}; it had {}", blocks.len()));
                    self.reached.add(&format!("{how} files"), 1);
                    self.ledger.note_damage(volume, blocks);
                }
            }
        }
        self.schedule_incident();
    }

    fn is_loading(&self, attempt: AttemptId) -> bool {
        let node = self.requests.get(&attempt).and_then(|request| self.world.hosts[request.route.prefill].node.as_ref());
        node.is_some_and(|node| node.machine.loading().any(|loading| loading == attempt))
    }

    /// Whether a link joins this host and another node.
    fn is_peer_link(&self, link: LinkNo, host: Host) -> bool {
        self.world.links.get(&link).is_some_and(|link| link.ends.contains(&Some(host)) && !link.ends.contains(&None))
    }
}
