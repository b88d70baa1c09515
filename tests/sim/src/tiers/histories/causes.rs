//! Why a block was computed, and which of a node's reasons the world confirms.

use millrace_core::ids::Time;
use millrace_core::message::{LoadEnd, LoadSource, ShortLoad};
use millrace_core::route::reads::LOAD_SLACK_US;

use super::Histories;
use super::files::Volume;
use super::incidents::{STALL_US, Trouble};
use super::shape::COMPUTE_BLOCK_US;
use super::truth::{Computed, Request, Tier};
use crate::event::Host;
use crate::tiers::HOSTS;

/// A node decides by rates that it has measured. They may be wrong by this factor.
const RATE_ERROR: u64 = 2;

/// Why a block was computed. The last two break I22.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It existed nowhere when the request arrived.
    New,
    /// It exists, but on a node that the request was not told about, or only since the request arrived.
    OutOfReach,
    /// It was lost before any request with it had been answered.
    Unfinished,
    /// An operator evicted its tenant.
    Deleted,
    /// Its file was cut or deleted.
    Damaged,
    /// A full disk made room.
    Evicted,
    /// Its node was killed before it was written.
    Crashed,
    /// Storage answered nothing for a long time before it was written.
    StorageSilent,
    /// Storage writes much more slowly than nodes compute.
    SlowWrites,
    /// A tier within reach held it, and the world confirms this reason for not loading it.
    NotLoaded(LoadEnd),
    /// This tier held it, and no reason was stated and confirmed.
    Missed(Tier),
    /// It belongs to a finished history, and was lost for no reason.
    Unwritten,
}

/// Blocks that a request on `host` did not get from `tier`.
#[derive(Clone, Copy)]
struct Shortfall<'a> {
    request: &'a Request,
    host: Host,
    tier: Tier,
    blocks: usize,
}

impl Shortfall<'_> {
    /// The host whose pool or storage has the blocks.
    fn source(&self) -> Host {
        match (self.tier, self.request.route.holder) {
            (Tier::HolderPool | Tier::HolderDisk, Some(holder)) => holder.host,
            _ => self.host,
        }
    }

    const fn is_stored(&self) -> bool {
        matches!(self.tier, Tier::Disk | Tier::Shared | Tier::HolderDisk)
    }

    /// Whether the blocks cross a link to or from this host.
    fn crosses_link_of(&self, host: Host) -> bool {
        self.source() != self.host && [self.source(), self.host].contains(&host)
    }
}

impl Histories {
    /// Why a request computed a block. `stated` are the short loads of its first token. It is `None` for what was computed after
    /// that token or without one, where a node has no way to state a reason.
    ///
    /// Each tier that held the block needs a reason that the world confirms, and the node must have stated one of those.
    pub(super) fn why_computed(&self, request: &Request, computed: &Computed, stated: Option<&[ShortLoad]>) -> Cause {
        if computed.held_by.is_empty() || computed.fate == Cause::Deleted {
            return computed.fate;
        }
        let mut cause = Cause::Missed(computed.held_by[0]);
        for &tier in &computed.held_by {
            let confirmed = self.confirmed_reasons(request, computed.host, tier);
            if confirmed.is_empty() {
                return Cause::Missed(tier);
            }
            let is_stated = |end: &LoadEnd| {
                let states = |short: &ShortLoad| short.end() == *end && positions(short).contains(&computed.position);
                stated.is_none_or(|stated| stated.iter().any(states))
            };
            if let Some(end) = confirmed.into_iter().find(is_stated) {
                cause = Cause::NotLoaded(end);
            }
        }
        cause
    }

    /// Checks the cause of each block that a request has computed since the last check.
    pub(super) fn check_causes(&mut self, request: &mut Request, stated: Option<&[ShortLoad]>) {
        let causes: Vec<Cause> = request.computed.iter().map(|computed| self.why_computed(request, computed, stated)).collect();
        let mut next = 0;
        for same in causes.chunk_by(|a, b| a == b) {
            let cause = same[0];
            let first = &request.computed[next];
            let last = &request.computed[next + same.len() - 1];
            next += same.len();
            let what = format!(
                "request {} computes blocks {} to {} on {}",
                request.client, first.position, last.position, HOSTS[first.host].0
            );
            self.trace(format_args!("{what}: {cause:?}"));
            self.reached.add(&format!("blocks computed: {cause:?}"), same.len() as u64);
            assert!(cause != Cause::Unwritten, "I22: {what}, which a finished history had and which were never written");
            if let Cause::Missed(tier) = cause {
                let incidents = self.incidents.all.iter().filter(|incident| incident.touches(request.arrived, self.world.now));
                let troubles: Vec<Trouble> = incidents.map(|incident| incident.trouble).collect();
                let confirmed = self.confirmed_reasons(request, first.host, tier);
                let stated = stated.map_or("after its first token".to_owned(), describe);
                panic!("I22: {what}, which {tier:?} held; stated: {stated}; confirmed: {confirmed:?}; incidents: {troubles:?}");
            }
        }
        request.computed.clear();
    }

    /// Checks that each reason of a first token is true, also where no tier held the blocks in the end.
    pub(super) fn check_short_loads(&self, request: &Request, stated: &[ShortLoad]) {
        for short in stated {
            assert!(
                self.is_true(request, short),
                "I22: request {} states {}, which the world does not confirm",
                request.client,
                describe(&[*short])
            );
        }
    }

    fn is_true(&self, request: &Request, short: &ShortLoad) -> bool {
        let tier = match short.source() {
            LoadSource::Disk => Tier::Disk,
            LoadSource::Shared => Tier::Shared,
            _ => Tier::HolderDisk,
        };
        let shortfall = Shortfall { request, host: request.route.prefill, tier, blocks: short.blocks as usize };
        let volume = if tier == Tier::Shared { Volume::Shared } else { Volume::Disk(shortfall.source()) };
        match short.end() {
            LoadEnd::Damaged => {
                let was_damaged = |position: usize| self.ledger.was_damaged(volume, &request.blocks[position], request.arrived);
                // A node cannot tell a lost file from one that another process has dropped. I23 holds the gateway to the truth.
                let may_be_dropped = volume == Volume::Shared && self.shape.writes_slowly();
                may_be_dropped
                    || positions(short).any(was_damaged)
                    || self.ledger.may_lack_strays(volume, &request.blocks[..short.first_block as usize])
            }
            // `why_computed` finds the blocks that the source still had.
            LoadEnd::Evicted => true,
            end => self.confirms(end, shortfall),
        }
    }

    /// Whether a tier held a computed block, and the world bears out this reason for not loading it from there.
    pub(super) fn confirms_for(&self, request: &Request, computed: &Computed, end: LoadEnd) -> bool {
        computed.held_by.iter().any(|tier| self.confirmed_reasons(request, computed.host, *tier).contains(&end))
    }

    /// The reasons that a request on `host` may give for the blocks that it did not get from `tier`.
    fn confirmed_reasons(&self, request: &Request, host: Host, tier: Tier) -> Vec<LoadEnd> {
        let shortfall = Shortfall { request, host, tier, blocks: request.computed_blocks_of(tier) };
        LoadEnd::ALL.iter().copied().filter(|end| self.confirms(*end, shortfall)).collect()
    }

    /// Whether the world's facts bear out a reason for not loading blocks that are intact.
    fn confirms(&self, end: LoadEnd, shortfall: Shortfall<'_>) -> bool {
        if shortfall.tier == Tier::Pool {
            return false;
        }
        let request = shortfall.request;
        let compute_us = shortfall.blocks as u64 * COMPUTE_BLOCK_US;
        let storage_pause = |trouble| shortfall.is_stored() && trouble == Trouble::StoragePause(shortfall.source());
        let link_pause = |trouble| matches!(trouble, Trouble::LinkPause(host) if shortfall.crosses_link_of(host));
        let link_cut = |trouble| matches!(trouble, Trouble::LinkCut(host) if shortfall.crosses_link_of(host));
        let holder_end = |trouble| matches!(trouble, Trouble::Stop(host) | Trouble::Kill(host) if host != shortfall.host && host == shortfall.source());
        match end {
            LoadEnd::SlowStorage if shortfall.is_stored() => {
                let read_us = shortfall.blocks as u64 * self.shape.read_block_us + self.lasted_us(request, storage_pause);
                // A holder judges all the blocks that it was asked for, and may then report only the last of those that it has.
                let is_holder_slow = shortfall.tier == Tier::HolderDisk && self.shape.read_block_us > 2 * COMPUTE_BLOCK_US;
                // Reads that wait for the writes of their files are as slow as those.
                is_holder_slow || self.shape.writes_slowly() || RATE_ERROR * read_us > LOAD_SLACK_US + 2 * compute_us
            }
            LoadEnd::StorageDown => shortfall.is_stored() && self.had_outage(shortfall.source(), request.arrived),
            LoadEnd::Stalled => {
                let pause_us = self.lasted_us(request, |trouble| storage_pause(trouble) || link_pause(trouble));
                // A read waits for the write of its file, and that for the writes before it.
                RATE_ERROR * pause_us >= compute_us.max(1) || shortfall.is_stored() && self.shape.writes_slowly()
            }
            LoadEnd::HolderLost | LoadEnd::TransferFailed => {
                // A link that only breaks is dialed again, unless the fetch has used up its time behind slow writes.
                let mut incidents = self.incidents.all.iter().filter(|incident| incident.touches(request.arrived, self.world.now));
                let broke_late = self.shape.writes_slowly() && incidents.any(|incident| link_cut(incident.trouble));
                broke_late || self.lasted_us(request, holder_end) > 0 || self.lasted_us(request, link_cut) > 0
            }
            LoadEnd::Deleted => self.lasted_us(request, |trouble| trouble == Trouble::Deletion(request.tenant)) > 0,
            // A holder sends through a few blocks, however full its pool is. Only slow writes can tie those up.
            LoadEnd::HolderBusy => shortfall.tier == Tier::HolderDisk && self.shape.writes_slowly(),
            // No model here has windows, and no node is older.
            _ => false,
        }
    }

    /// Whether a host's storage has been down at any time from `since` on, and the world has given it a reason.
    pub(super) fn had_outage(&self, host: Host, since: Time) -> bool {
        let now = self.world.now;
        let mut pauses = self.incidents.all.iter().filter(|incident| incident.trouble == Trouble::StoragePause(host));
        // The silence begins with the write calls that a pause interrupts, and the tier is opened again only after all its jobs.
        let has_stalled = pauses.any(|pause| pause.lasted_us(now) + self.shape.write_silence_us() >= STALL_US);
        (has_stalled || self.shape.starves_a_tier()) && self.ledger.had_outage(host, since)
    }

    /// The total length of the chosen incidents that have touched a request.
    fn lasted_us(&self, request: &Request, is_chosen: impl Fn(Trouble) -> bool) -> u64 {
        let now = self.world.now;
        let incidents = self.incidents.all.iter().filter(|incident| incident.touches(request.arrived, now));
        incidents.filter(|incident| is_chosen(incident.trouble)).map(|incident| incident.lasted_us(now)).sum()
    }
}

pub(super) fn positions(short: &ShortLoad) -> std::ops::Range<usize> {
    short.first_block as usize..(short.first_block + short.blocks) as usize
}

/// Short loads in words, for messages.
pub(super) fn describe(short_loads: &[ShortLoad]) -> String {
    let describe = |short: &ShortLoad| {
        let rate = if short.read_bytes_per_s > 0 { format!(" at {} bytes/s", short.read_bytes_per_s) } else { String::new() };
        format!("{:?} at {:?} for {:?}{rate}", short.end(), short.source(), positions(short))
    };
    format!("[{}]", short_loads.iter().map(describe).collect::<Vec<_>>().join(", "))
}
