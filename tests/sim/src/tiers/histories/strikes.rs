//! The incidents of a random world. One begins at a time, mostly in the middle of a long load. Slow storage lasts beside later ones.

use millrace_types::ids::{AttemptId, Time};

use super::attempts::Attempt;
use super::incidents::{Damage, Trouble};
use super::ledger::Place;
use super::shape::SLOW_US;
use super::workload::BULK_TENANT;
use super::{Action, Histories};
use crate::callers::TENANTS;
use crate::event::Host;
use crate::tiers::HOSTS;
use crate::tiers::net::{Cut, Side};

/// An incident is aimed only at a load of at least so many blocks. It waits this long for one.
const LONG_LOAD_BLOCKS: usize = 200;
const AIM_US: u64 = 10_000_000;
/// A node needs several turns to delete so many blocks from its disk's index.
const LONG_DELETION_BLOCKS: usize = 4_096;
/// How long a cut or a freeze lasts: less than a link's timeout, less than a lease, or more.
const SILENCE_US: [u64; 5] = [300_000, 2_000_000, 3_000_000, 8_000_000, 20_000_000];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    StoragePause,
    SlowReads,
    SlowWrites,
    PeerCut,
    GatewayCut,
    NodeCut,
    Outage,
    LinkReset,
    Freeze,
    Stop,
    Kill,
    GatewayDown,
    Deletion,
    Damage,
}

impl Kind {
    pub const ALL: [Self; 14] = [
        Self::StoragePause,
        Self::SlowReads,
        Self::SlowWrites,
        Self::PeerCut,
        Self::GatewayCut,
        Self::NodeCut,
        Self::Outage,
        Self::LinkReset,
        Self::Freeze,
        Self::Stop,
        Self::Kill,
        Self::GatewayDown,
        Self::Deletion,
        Self::Damage,
    ];
}

/// The next incident, which waits for a load.
#[derive(Clone, Copy)]
pub(super) struct Aim {
    kind: Kind,
    until: Time,
}

impl Histories {
    /// Chooses the next incident, once the last is over.
    pub(super) fn prepare_strike(&mut self) {
        if self.habits.incidents.is_empty() {
            return;
        }
        if self.troubles().any(|trouble| !matches!(trouble, Trouble::SlowReads(..) | Trouble::SlowWrites(..))) {
            return self.schedule_strike();
        }
        let kind = self.world.random.pick(&self.habits.incidents);
        let is_aimed = match kind {
            Kind::SlowWrites | Kind::GatewayDown | Kind::Outage => false,
            Kind::Stop | Kind::Damage | Kind::GatewayCut => self.world.random.chance(400),
            _ => true,
        };
        if is_aimed {
            self.aim = Some(Aim { kind, until: self.world.now.after(AIM_US) });
        } else {
            self.strike(kind, None);
        }
    }

    /// Begins the incident that waits for a long load, if this host has one. A deletion waits for another tenant's load from storage.
    pub(super) fn aim_strike(&mut self, host: Host) {
        let Some(Aim { kind, until }) = self.aim else { return };
        let Some(node) = &self.world.hosts[host].node else { return };
        let is_target = |attempt: &Attempt| {
            let is_bystander = attempt.tenant != BULK_TENANT && attempt.holder.is_none();
            attempt.blocks_to_load >= LONG_LOAD_BLOCKS && (is_bystander || kind != Kind::Deletion)
        };
        let target = node.machine.loading().find(|attempt| self.attempts.get(attempt).is_some_and(is_target));
        if target.is_some() || self.world.now >= until {
            self.aim = None;
            let after_us = self.world.random.below(LONG_LOAD_BLOCKS as u64 * self.block_read_us / 2);
            self.schedule(after_us, Action::Strike(kind, target));
        }
    }

    pub(super) fn strike(&mut self, kind: Kind, target: Option<AttemptId>) {
        self.schedule_strike();
        let target = target.filter(|attempt| self.is_loading(*attempt));
        // The bulk tenant needs time to fill the disks.
        if kind == Kind::Deletion && !self.would_delete_long(target) && self.world.random.chance(850) {
            return;
        }
        self.reached.add(&format!("{kind:?}{}", if target.is_some() { " during a load" } else { "" }), 1);
        let random = &mut self.world.random;
        let attempt = target.map(|attempt| &self.attempts[&attempt]);
        let any_host = random.below(HOSTS.len() as u64) as Host;
        let source = attempt.map_or(any_host, |attempt| attempt.holder.map_or(attempt.prefill, |holder| holder.host));
        let reader = attempt.map_or(any_host, |attempt| random.pick(&[attempt.prefill, source]));
        let gateway = random.below(self.world.coordinators.count() as u64) as usize;
        let silence_us = random.pick(&SILENCE_US);
        let down_us = random.pick(&[300_000, 5_000_000]);
        let slow_us = random.between((10_000_000, 60_000_000));
        let (trouble, lasts_us) = match kind {
            Kind::StoragePause => (Trouble::StoragePause(reader), random.pick(&[300_000, 1_500_000, 3_000_000, 13_000_000])),
            Kind::SlowReads => (Trouble::SlowReads(reader, SLOW_US), slow_us),
            Kind::SlowWrites => (Trouble::SlowWrites(reader, SLOW_US), slow_us),
            Kind::PeerCut => {
                let side = random.pick(&[Side::Node(source), Side::Nodes]);
                (self.draw_cut(side, Side::Nodes), silence_us)
            }
            Kind::GatewayCut => {
                let side = random.pick(&[Side::Node(source), Side::NodesBut(any_host), Side::Gateways, Side::All]);
                (self.draw_cut(Side::Gateway(gateway), side), silence_us)
            }
            Kind::NodeCut => (self.draw_cut(Side::Node(source), Side::All), silence_us),
            Kind::Outage => (Trouble::Cut(Cut::between(Side::All, Side::All)), silence_us),
            Kind::LinkReset => (Trouble::LinkReset(source), 0),
            Kind::Freeze => (Trouble::Freeze(source), silence_us),
            Kind::Stop if silence_us > 5_000_000 => (Trouble::Drain(source), silence_us),
            Kind::Stop => (Trouble::Stop(source), down_us),
            Kind::Kill => (Trouble::Kill(source), down_us),
            Kind::GatewayDown => (Trouble::GatewayDown(gateway), down_us),
            Kind::Deletion => (Trouble::Deletion(self.draw_tenant(target)), 3_000_000),
            Kind::Damage => return self.damage_history(target),
        };
        self.begin(trouble, lasts_us);
    }

    fn schedule_strike(&mut self) {
        let after_us = self.world.random.between((2_000_000, 10_000_000));
        self.schedule(after_us, Action::PrepareStrike);
    }

    fn draw_cut(&mut self, one: Side, other: Side) -> Trouble {
        let both = Cut::between(one, other);
        Trouble::Cut(self.world.random.pick(&[both, both, Cut::one_way(one, other), Cut::one_way(other, one)]))
    }

    /// Whether the node that loads for `target` would need several turns to delete the bulk tenant's blocks.
    fn would_delete_long(&self, target: Option<AttemptId>) -> bool {
        target.is_some_and(|attempt| {
            self.ledger.count(Place::Disk(self.attempts[&attempt].prefill), BULK_TENANT) > LONG_DELETION_BLOCKS
        })
    }

    fn draw_tenant(&mut self, target: Option<AttemptId>) -> usize {
        if self.would_delete_long(target) {
            self.reached.add("long deletions during another tenant's load", 1);
            return BULK_TENANT;
        }
        self.world.random.below(TENANTS.len() as u64) as usize
    }

    /// Damages a file of the history that is being loaded, or of any session's, and sometimes the next file too.
    fn damage_history(&mut self, target: Option<AttemptId>) {
        let session = self.world.random.below(self.sessions.len() as u64) as usize;
        let history = target.map_or(&self.sessions[session].blocks, |attempt| &self.attempts[&attempt].blocks).clone();
        let first = self.world.random.below(history.len().max(1) as u64) as usize;
        let files = self.world.random.pick(&[1, 1, 2]);
        for block in history.iter().skip(first).step_by(self.world.storage.config.run_blocks).take(files) {
            for volume in Place::VOLUMES {
                let damage = self.world.random.pick(&[Damage::Cut, Damage::Deleted]);
                let has_file = self.damage_file(volume, block, damage);
                self.reached.add(&format!("files {damage:?}"), has_file.into());
            }
        }
    }

    fn is_loading(&self, id: AttemptId) -> bool {
        let node = self.attempts.get(&id).and_then(|attempt| self.world.hosts[attempt.prefill].node.as_ref());
        node.is_some_and(|node| node.machine.loading().any(|loading| loading == id))
    }
}
