//! Why a block was computed or lost. Each excuse is an event that the world has seen, on the node that had that block.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_types::ids::Time;
use millrace_types::message::{LoadEnd, LoadSource, ShortLoad};

use super::Histories;
use super::attempts::{Attempt, Computed, Tier};
use super::incidents::{Incident, Trouble};
use super::ledger::{Block, BlockCopy, Exit, Place};
use crate::event::Host;
use crate::tiers::HOSTS;
use crate::tiers::net::End;

/// A node or a router decides by rates that it has measured. They may be wrong by this factor.
const RATE_ERROR: u64 = 2;
/// A node watches a link for this long before it calls it slow.
const SLOW_LINK_US_MIN: u64 = 1_000_000;
/// The router may have so much computed in place of a fetch.
const SHORT_MISS_US: u64 = 500_000;
/// A cut or a freeze of at most this long, or a gateway's restart, is no reason to compute for `LONG_MISS_US`.
const BLIP_US: u64 = 3_000_000;
const LONG_MISS_US: u64 = 5_000_000;
/// A hybrid model may go back so many tokens from the end of the last turn, for a state or a window.
const STATE_TOKENS_MAX: usize = 64;

/// Why a block was computed. The last two break I22.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// It existed nowhere when the attempt was placed.
    New,
    /// It exists, but only since shortly before, or behind a block that its node lacks.
    OutOfReach,
    /// It was lost before any request with it had been answered.
    Unfinished,
    /// Its copy in this place ended so.
    Lost(Place, Exit),
    /// It waited for its write on this host while storage there could not keep up.
    WritesHeldUp(Host),
    /// A tier within reach held it, and the world confirms this reason for not loading it.
    NotLoaded(LoadEnd),
    /// Only this host held it, and the world confirms a reason for the router to pass it over.
    PassedOver(Host),
    /// A hybrid model had no state or window to continue from.
    NoState,
    /// This tier held it, and no reason was stated and confirmed.
    Missed(Tier),
    /// It belongs to a finished history, and no event explains its loss.
    Vanished,
}

impl Cause {
    /// Its name without a host or a place.
    fn label(self) -> String {
        match self {
            Self::Lost(_, exit) => format!("{exit:?}"),
            Self::WritesHeldUp(_) => "WritesHeldUp".into(),
            Self::PassedOver(_) => "PassedOver".into(),
            other => format!("{other:?}"),
        }
    }
}

/// Blocks that an attempt on `host` did not get from `tier`.
#[derive(Clone, Copy)]
struct Shortfall<'a> {
    attempt: &'a Attempt,
    host: Host,
    tier: Tier,
    blocks: usize,
}

impl Histories {
    /// What has become of a block by now, as an attempt sees it that was placed at `placed`.
    pub(super) fn fate(&self, block: &Block, placed: Time) -> Cause {
        if let Some(excuse) = block.copies.iter().rev().find_map(|copy| self.excuse(block, copy, placed)) {
            return excuse;
        }
        if block.copies.iter().any(|copy| copy.until.is_none()) {
            return Cause::OutOfReach;
        }
        if block.used.is_some() { Cause::Vanished } else { Cause::Unfinished }
    }

    /// The event that has cost a block this copy, unless the cluster has had the block since, and so the chance to store it.
    fn excuse(&self, block: &Block, copy: &BlockCopy, placed: Time) -> Option<Cause> {
        let exit = copy.exit?;
        let ended = copy.until.unwrap_or(self.world.now);
        // A node may not notice that a file is gone while its pool has the block.
        let renewed = if copy.place.is_pool() { block.used.unwrap_or_default() } else { block.born };
        match exit {
            Exit::Damaged => block.was_damaged(copy.place, placed).then_some(Cause::Lost(copy.place, exit)),
            _ if ended < renewed => None,
            Exit::Dropped => {
                let host = copy.place.host()?;
                let mut incidents = self.incidents.iter().filter(|incident| incident.overlaps(renewed, ended));
                incidents.any(|incident| incident.holds_up_writes_of(host)).then_some(Cause::WritesHeldUp(host))
            }
            _ => Some(Cause::Lost(copy.place, exit)),
        }
    }

    /// All nodes have stopped cleanly, so every finished history must be in files.
    pub(super) fn check_nothing_is_lost(&mut self) {
        self.ledger.read_all(&self.world);
        let now = self.world.now;
        let lost = self.ledger.blocks.iter().filter(|(_, block)| self.fate(block, now) == Cause::Vanished);
        let lost = BTreeMap::from_iter(lost);
        let Some((_, block)) = lost.first_key_value() else {
            let is_stored = |block: &&Block| block.used.is_some() && block.copies.iter().any(BlockCopy::is_usable);
            let stored = self.ledger.blocks.values().filter(is_stored).count();
            return self.reached.add("blocks in files at the end", stored as u64);
        };
        panic!("I22: {} blocks of finished histories are in no file after a clean stop of all nodes; one is {block:?}", lost.len());
    }

    /// Checks the cause of each block that an attempt has computed since the last check. Only with its first token, `is_stated`,
    /// can a node state reasons.
    pub(super) fn check_causes(&mut self, attempt: &mut Attempt, is_stated: bool) {
        let unchecked = &attempt.computed[attempt.checked..];
        let mut causes = Vec::new();
        for alike in unchecked.chunk_by(|a, b| a.host == b.host && a.held_by == b.held_by) {
            let confirmed =
                Vec::from_iter(alike[0].held_by.iter().map(|tier| self.confirmed_reasons(attempt, alike[0].host, *tier)));
            let stated = is_stated.then_some(&attempt.short_loads[..]);
            causes.extend(alike.iter().map(|computed| why_computed(computed, &confirmed, stated)));
        }
        self.excuse_missing_states(attempt, &mut causes);
        let mut next = 0;
        for same in causes.chunk_by(|a, b| a == b) {
            let cause = same[0];
            let first = &unchecked[next];
            let last = &unchecked[next + same.len() - 1];
            next += same.len();
            let host = HOSTS[first.host].0;
            let what =
                format!("request {} computes blocks {} to {} on {host}: {cause:?}", attempt.client, first.position, last.position);
            self.trace(format_args!("{what}"));
            self.reached.add(&format!("blocks computed: {}", cause.label()), same.len() as u64);
            if matches!(cause, Cause::Missed(_) | Cause::Vanished) {
                let troubles = Vec::from_iter(self.incidents_since(attempt.placed).map(|incident| incident.trouble));
                let stated = describe(&attempt.short_loads);
                panic!(
                    "I22: {what}; stated: {stated}; incidents: {troubles:?}; the first is {:?}",
                    self.block(attempt, first.position)
                );
            }
        }
        attempt.checked = attempt.computed.len();
    }

    /// Checks that each reason of a first token is true, also where no tier held the blocks in the end.
    pub(super) fn check_short_loads(&self, attempt: &Attempt) {
        for short in &attempt.short_loads {
            let client = attempt.client;
            assert!(
                self.is_true(attempt, short),
                "I22: request {client} states {}, which the world does not confirm",
                describe(&[*short])
            );
        }
    }

    /// Whether a tier held a computed block, and the world bears out this reason for not loading it from there.
    pub(super) fn confirms_for(&self, attempt: &Attempt, computed: &Computed, end: LoadEnd) -> bool {
        let shortfall = |tier: Tier| Shortfall { attempt, host: computed.host, tier, blocks: attempt.computed_blocks_of(tier) };
        computed.held_by.iter().any(|tier| self.confirms(end, shortfall(*tier)))
    }

    /// How many incidents from `since` on have taken a node from a gateway, and how many of those looked like the node's death.
    pub(super) fn count_lost_nodes(&self, since: Time) -> (usize, usize) {
        let takes_a_node = |incident: &&Incident| (0..HOSTS.len()).any(|host| self.hides(incident.trouble, host));
        let losses = Vec::from_iter(self.incidents_since(since).filter(takes_a_node));
        let is_death =
            |incident: &&&Incident| matches!(incident.trouble, Trouble::Kill(_)) || incident.lasted_us(self.world.now) > BLIP_US;
        (losses.len(), losses.iter().filter(is_death).count())
    }

    /// Whether a host's storage has been down at any time from `since` on, and the world has given it a reason.
    pub(super) fn had_outage(&self, host: Host, since: Time) -> bool {
        self.last_outages[host] >= Some(since) && self.incidents_since(since).any(|incident| incident.holds_up_writes_of(host))
    }

    /// Whether an incident from `since` on has made a host's storage look slow.
    pub(super) fn was_storage_slow(&self, host: Host, since: Time) -> bool {
        self.happened(since, |trouble| {
            trouble.slows_reads_of(host) || trouble.slows_writes_of(host) || trouble.pauses_storage_of(host)
        })
    }

    /// Whether a trouble keeps a gateway from hearing a host, or its KV index from hearing of it.
    pub(super) fn hides(&self, trouble: Trouble, host: Host) -> bool {
        let gateways = || (0..self.world.coordinators.count()).map(End::Gateway);
        let is_cut = gateways().any(|gateway| gateways().chain([End::Node(host)]).any(|other| trouble.separates(gateway, other)));
        is_cut || trouble.ends(host) || matches!(trouble, Trouble::GatewayDown(_))
    }

    /// A hybrid model hits only where a state was kept. That is owed at the end of a session's last turn, if storage has had room
    /// for it and nothing has happened since.
    fn excuse_missing_states(&self, attempt: &Attempt, causes: &mut [Cause]) {
        if !self.is_hybrid() {
            return;
        }
        let session = self.calls[&attempt.client].session.map(|session| &self.sessions[session]);
        let is_undisturbed = |since: Time| {
            let has_room = (0..HOSTS.len()).all(|host| self.ledger.had_room(&self.world, host, since));
            has_room && self.incidents_since(since).next().is_none()
        };
        let last_turn = session.filter(|session| attempt.checked == 0 && is_undisturbed(session.last_turn));
        let mut owed_blocks =
            last_turn.map_or(0, |session| session.blocks.len().saturating_sub(STATE_TOKENS_MAX / self.block_tokens()));
        let unchecked = &attempt.computed[attempt.checked..];
        let has_other_cause =
            |(computed, cause): (&Computed, &Cause)| computed.position < owed_blocks && !matches!(cause, Cause::Missed(_));
        if unchecked.iter().zip(causes.iter()).any(has_other_cause) {
            owed_blocks = 0;
        }
        for (computed, cause) in unchecked.iter().zip(causes) {
            if matches!(cause, Cause::Missed(_)) && computed.position >= owed_blocks {
                *cause = Cause::NoState;
            }
        }
    }

    fn is_true(&self, attempt: &Attempt, short: &ShortLoad) -> bool {
        let tier = match short.source() {
            LoadSource::Disk => Tier::Disk,
            LoadSource::Shared => Tier::Shared,
            _ => Tier::HolderDisk,
        };
        let volume = if tier == Tier::Shared { Place::Shared } else { Place::Disk(attempt.source(tier, attempt.prefill)) };
        match short.end() {
            LoadEnd::Damaged => positions(short).any(|position| self.block(attempt, position).was_damaged(volume, attempt.placed)),
            // `why_computed` finds the blocks that the source still had.
            LoadEnd::Evicted => true,
            end => self.confirms(end, Shortfall { attempt, host: attempt.prefill, tier, blocks: short.blocks as usize }),
        }
    }

    /// The causes that an attempt on `host` may have for the blocks that it did not get from `tier`.
    fn confirmed_reasons(&self, attempt: &Attempt, host: Host, tier: Tier) -> Vec<Cause> {
        let shortfall = Shortfall { attempt, host, tier, blocks: attempt.computed_blocks_of(tier) };
        match tier {
            Tier::Elsewhere(other) => Vec::from_iter(self.may_pass_over(other, shortfall).then_some(Cause::PassedOver(other))),
            _ => LoadEnd::ALL.iter().filter(|end| self.confirms(**end, shortfall)).map(|end| Cause::NotLoaded(*end)).collect(),
        }
    }

    /// Whether the router had a reason not to use the blocks of `holder`.
    fn may_pass_over(&self, holder: Host, shortfall: Shortfall<'_>) -> bool {
        let attempt = shortfall.attempt;
        // The router names no second source for blocks that the chosen node lists. Only a read shows that their file is damaged.
        let was_listed = |computed: &&Computed| {
            computed.held_by.contains(&shortfall.tier) && attempt.unnoticed_damage.contains(&computed.position)
        };
        let compute_us = self.compute_us(shortfall.blocks - attempt.computed.iter().filter(was_listed).count());
        let is_blip = |incident: &Incident| match incident.trouble {
            Trouble::Cut(_) | Trouble::Freeze(_) => incident.until.is_some() && incident.lasted_us(self.world.now) <= BLIP_US,
            trouble => matches!(trouble, Trouble::GatewayDown(_)),
        };
        let is_reason = |incident: &Incident| {
            let trouble = incident.trouble;
            let is_away = self.hides(trouble, holder) || trouble.separates(End::Node(holder), End::Node(shortfall.host));
            is_away && (compute_us < LONG_MISS_US || !is_blip(incident))
        };
        let is_on_disk_only = |computed: &Computed| {
            computed.held_by.contains(&shortfall.tier)
                && !self.block(attempt, computed.position).was_in(Place::Pool(holder), attempt.placed)
        };
        compute_us <= SHORT_MISS_US
            || self.incidents_since(self.calls[&attempt.client].began).any(is_reason)
            || self.was_storage_slow(holder, attempt.placed) && attempt.computed.iter().any(is_on_disk_only)
    }

    /// Whether the world's facts bear out a reason for not loading blocks that are intact.
    fn confirms(&self, end: LoadEnd, shortfall: Shortfall<'_>) -> bool {
        let Shortfall { attempt, host, tier, blocks } = shortfall;
        if matches!(tier, Tier::Pool | Tier::Elsewhere(_)) {
            return false;
        }
        let source = attempt.source(tier, host);
        let is_stored = tier != Tier::HolderPool;
        let is_cut = |trouble: Trouble| trouble.separates(End::Node(source), End::Node(host));
        let silent_us = self.lasted_us(attempt, |trouble| is_stored && trouble.pauses_storage_of(source) || is_cut(trouble));
        let is_silent = RATE_ERROR * silent_us >= self.compute_us(blocks).max(1);
        let reads_slowly = is_stored && self.happened(attempt.placed, |trouble| trouble.slows_reads_of(source));
        // Its node has read for others meanwhile.
        let read_us = self.world.storage.total_read_us(host) - attempt.earlier_read_us[host];
        let is_queued = source == host && RATE_ERROR * read_us >= self.compute_us(blocks).max(1);
        match end {
            LoadEnd::SlowStorage => {
                is_stored && (reads_slowly || is_silent || is_queued || self.awaited_slow_write(attempt, source))
            }
            LoadEnd::StorageDown => is_stored && self.had_outage(source, attempt.placed),
            LoadEnd::Stalled => is_silent || reads_slowly || is_stored && self.awaited_slow_write(attempt, source),
            LoadEnd::HolderLost | LoadEnd::TransferFailed => {
                source != host && self.happened(attempt.placed, |trouble| trouble.ends(source) || is_cut(trouble))
            }
            LoadEnd::SlowLink => {
                // The world slows some fetches without an incident. That counts where a full holder sends many small pieces.
                let held_us = self.world.slow_streams[source].total_us - attempt.earlier_held_us[source];
                let is_held = held_us >= self.compute_us(blocks).max(SLOW_LINK_US_MIN);
                source != host && (is_silent || reads_slowly || is_held)
            }
            LoadEnd::Deleted => self.happened(attempt.placed, |trouble| trouble == Trouble::Deletion(attempt.tenant)),
            // A holder sends through a few blocks, however full its pool is. Only writes that do not end can tie those up.
            LoadEnd::HolderBusy => {
                tier == Tier::HolderDisk && self.incidents_since(attempt.placed).any(|incident| incident.holds_up_writes_of(source))
            }
            LoadEnd::NoCapacity => self.is_hybrid(),
            _ => false,
        }
    }

    /// Whether a block of an attempt has left a host's pool and was still on its way to storage that writes slowly.
    fn awaited_slow_write(&self, attempt: &Attempt, host: Host) -> bool {
        let is_late = |block: &Block| {
            let is_stored = [Place::Disk(host), Place::Shared].iter().any(|place| block.was_in(*place, attempt.placed));
            !is_stored && block.copies_in(Place::Pool(host)).any(|copy| copy.until.is_some())
        };
        self.happened(attempt.placed, |trouble| trouble.slows_writes_of(host))
            && attempt.blocks.iter().any(|block| is_late(&self.ledger.blocks[block]))
    }

    /// The total length of the chosen incidents that have touched an attempt.
    fn lasted_us(&self, attempt: &Attempt, is_chosen: impl Fn(Trouble) -> bool) -> u64 {
        let chosen = self.incidents_since(attempt.placed).filter(|incident| is_chosen(incident.trouble));
        chosen.map(|incident| incident.lasted_us(self.world.now)).sum()
    }

    /// The time that an engine takes for so many blocks.
    fn compute_us(&self, blocks: usize) -> u64 {
        (blocks * self.block_tokens()) as u64 * self.world.hardware.layer_token_us * u64::from(self.world.plan.model.layout.layers)
    }
}

/// Each tier that held a block needs a reason in `confirmed`, and the node must have stated one of those. `stated` is `None` for
/// what was computed after the first token or without one.
fn why_computed(computed: &Computed, confirmed: &[Vec<Cause>], stated: Option<&[ShortLoad]>) -> Cause {
    let Some(first_tier) = computed.held_by.first() else { return computed.fate };
    if let Some(unexcused) = confirmed.iter().position(Vec::is_empty) {
        return Cause::Missed(computed.held_by[unexcused]);
    }
    let is_stated = |cause: &&Cause| {
        let Cause::NotLoaded(end) = cause else { return true };
        // A holder that is lost has no block to give, also of those that the node's pool had when it said so.
        let covers = |short: &ShortLoad| *end == LoadEnd::HolderLost || positions(short).contains(&computed.position);
        stated.is_none_or(|stated| stated.iter().any(|short| short.end() == *end && covers(short)))
    };
    confirmed.iter().flatten().find(is_stated).copied().unwrap_or(Cause::Missed(*first_tier))
}

pub(super) fn positions(short: &ShortLoad) -> Range<usize> {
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
