//! A part that this node fetches from a peer: the request, what the peer says about it, and why it falls short.

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::{Fetch, FetchRequest, Frame, LoadEnd, ShortLoad, Source};

use super::ends::patience_us;
use super::link_rate::LinkRate;
use super::parts::{Part, PartSource, PartState};
use super::{Holder, Load, Loader, Loads, Path, Purpose, SILENCE_US, Shortfall};
use crate::node::NodeOutput;
use crate::transfer::gate::Standing;

/// A gate is asked what has arrived when no stream has ended for this long. On a slow link, a stream takes many seconds.
const POLL_US: u64 = 100_000;

#[derive(Debug)]
pub(super) struct Fetching {
    holder: Holder,
    /// The peer is the decode node, which reads the blocks from shared storage.
    is_forwarded: bool,
    pub began: Time,
    /// When the peer was last heard.
    pub heard: Time,
    /// When its gate was last asked what has arrived.
    polled: Time,
    rate: LinkRate,
    /// The peer has all that it will send in memory, so only the link can delay it.
    is_answered: bool,
    /// Whether the peer sends the draft head's pages too. `None` until it has said so, or said what it sends.
    has_head: Option<bool>,
    /// The reason that the peer has given for its next answer.
    told: Option<Shortfall>,
    /// Why the peer's answer has moved the part's `end`.
    cut: Option<Shortfall>,
    /// The peer has yet to write some of the blocks to its disk.
    pub is_unwritten: bool,
}

impl Fetching {
    /// Computing the blocks would take `compute_us`.
    pub(super) fn new(now: Time, holder: Holder, is_forwarded: bool, compute_us: u64) -> Self {
        Self {
            holder,
            is_forwarded,
            began: now,
            heard: now,
            polled: now,
            rate: LinkRate::new(now, compute_us),
            is_answered: false,
            has_head: None,
            told: None,
            cut: None,
            is_unwritten: false,
        }
    }

    pub(super) const fn path(&self) -> Path {
        if self.is_forwarded { Path::Forwarded } else { Path::Peer }
    }

    /// The link on which the peer has been asked.
    pub(super) const fn link(&self) -> Option<LinkNo> {
        if let Holder::Linked(link) = self.holder { Some(link) } else { None }
    }

    /// Whether the fetch waits for its link, and not for the peer's storage.
    pub(super) fn waits_for_link(&self) -> bool {
        self.link().is_none() || self.is_answered || self.rate.is_known()
    }

    fn is_dialing(&self, name: &str) -> bool {
        matches!(&self.holder, Holder::Unlinked(source) if source.peer.name == name)
    }
}

impl Loads {
    pub(in crate::node) fn expect_head(&mut self, link: LinkNo, gate: AttemptId) {
        if let Some(fetching) = self.fetching_on(link, gate) {
            fetching.has_head = Some(true);
        }
    }

    /// The fetch behind a gate, if it was asked for on `link`. No other node may speak about it.
    fn fetching_on(&mut self, link: LinkNo, gate: AttemptId) -> Option<&mut Fetching> {
        match &mut self.parts.get_mut(&gate)?.source {
            PartSource::Peer(fetching) if fetching.link() == Some(link) => Some(fetching),
            _ => None,
        }
    }
}

impl Loader<'_> {
    /// Asks for a new part from a peer, now or when that has been dialed.
    pub(super) fn reach_holder(&mut self, gate: AttemptId) {
        let part = &self.loads.parts[&gate];
        let Some(fetching) = part.fetching() else { return };
        let link = match fetching.holder.clone() {
            Holder::Linked(link) => self.cx.peers.by_link.contains_key(&link).then_some(Some(link)),
            Holder::Unlinked(source) if fetching.is_forwarded => self.cx.peers.link_to(self.cx.now, &source, self.cx.effects),
            Holder::Unlinked(source) => self.link_to_holder(part.load, &source),
        };
        match link {
            Some(Some(link)) => self.send_fetch(gate, link),
            Some(None) => {}
            None => self.give_up_part(gate, LoadEnd::HolderLost),
        }
    }

    /// As `Peers::link_to`, but a load that waits for its holder does not wait for the circuit breaker's backoff as well.
    fn link_to_holder(&mut self, id: AttemptId, source: &Source) -> Option<Option<LinkNo>> {
        if let Some(link) = self.cx.peers.link_to(self.cx.now, source, self.cx.effects) {
            return Some(link);
        }
        let outage = &mut self.loads.load(id).sources.outage;
        outage.begin(self.cx.peers.doubts.since(&source.peer.name)?);
        if !outage.is_awaited(self.cx.now) {
            return None;
        }
        self.cx.peers.dial_as(source.peer.clone(), source.role, self.cx.effects);
        Some(None)
    }

    fn send_fetch(&mut self, gate: AttemptId, link: LinkNo) {
        let Loads { parts, loads, .. } = &mut *self.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| part.is_open()) else { return };
        let PartSource::Peer(fetching) = &mut part.source else { return };
        fetching.holder = Holder::Linked(link);
        fetching.heard = self.cx.now;
        fetching.rate.restart(self.cx.now);
        let load = &loads[&part.load];
        let fetch = Fetch {
            id: gate,
            generation: part.generation,
            owner: load.chain.owner,
            names: load.chain.names[..part.end].to_vec(),
            from: part.asked.start as u32,
            shared: fetching.is_forwarded,
        };
        let mut request = FetchRequest::new(fetch);
        request.window_from = self.cx.batch.load_window_from(part.load) as u32;
        request.by_layer = part.layers.is_some();
        request.head = self.cx.geometry.head;
        request.wants_reports = load.purpose == Purpose::Sequence && !fetching.is_forwarded;
        self.cx.effects.push_back(NodeOutput::MoveGate(gate, link));
        self.cx.send(link, Frame::FetchRequest(request));
    }

    /// A dial has ended, with a link or without.
    pub(in crate::node) fn on_holder_dialed(&mut self, name: &str, link: Option<LinkNo>) {
        for gate in self.loads.gates(|part| part.fetching().is_some_and(|fetching| fetching.is_dialing(name))) {
            match link {
                Some(link) => self.send_fetch(gate, link),
                None => self.give_up_part(gate, LoadEnd::HolderLost),
            }
        }
    }

    pub(in crate::node) fn on_holder_down(&mut self, link: LinkNo) {
        for gate in self.loads.gates(|part| part.link() == Some(link)) {
            self.give_up_part(gate, LoadEnd::HolderLost);
        }
    }

    /// A holder is still working on a fetch, or says up to which block it sends.
    pub(in crate::node) fn on_fetching(&mut self, link: LinkNo, gate: AttemptId, end: Option<u32>) {
        let Loads { parts, loads, .. } = &mut *self.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| part.link() == Some(link)) else { return };
        let PartSource::Peer(fetching) = &mut part.source else { return };
        fetching.heard = self.cx.now;
        let Some(end) = end else {
            fetching.rate.restart(self.cx.now);
            if let Some(load) = loads.get_mut(&part.load) {
                load.extend(self.cx.now);
                if !fetching.is_forwarded {
                    load.sources.outage.end();
                }
            }
            return;
        };
        fetching.is_answered = true;
        fetching.has_head.get_or_insert(false);
        if (end as usize) < part.end {
            part.end = part.asked.start.max(end as usize);
            fetching.cut = Some(fetching.told.unwrap_or(Shortfall::new(LoadEnd::Unexplained, part.asked.end)));
        }
        self.settle(gate);
    }

    /// A holder says why it sends fewer blocks, or with no blocks that it may have more than the KV index lists.
    pub(in crate::node) fn on_short_fetch(&mut self, link: LinkNo, gate: AttemptId, short: &ShortLoad) {
        let Some(fetching) = self.loads.fetching_on(link, gate) else { return };
        if short.blocks > 0 {
            fetching.told = Some(Shortfall::of(short));
        }
        let has_windows = self.cx.batch.pool().windows().is_some();
        let id = self.loads.parts[&gate].load;
        let Some(load) = self.loads.loads.get_mut(&id) else { return };
        if short.blocks == 0 {
            // A load has one window, which must stay at the end of the listed blocks.
            if !has_windows {
                load.sources.look_behind_listed();
            }
        } else if short.end() == LoadEnd::TransferFailed {
            self.give_up_part(gate, LoadEnd::TransferFailed);
        } else if has_windows && short.end() == LoadEnd::Evicted && !short.is_gap {
            load.sources.shorter_fetch = Some(short.first_block as usize);
        }
    }

    /// A holder has not written some blocks of a fetch.
    pub(in crate::node) fn on_unwritten(&mut self, link: LinkNo, gate: AttemptId) {
        if let Some(fetching) = self.loads.fetching_on(link, gate) {
            fetching.is_unwritten = true;
        }
    }

    /// A stream has written through a part's gate.
    pub(in crate::node) fn on_fetched_pages(&mut self, gate: AttemptId, standing: &Standing) {
        self.note_pages(gate, standing.cells);
        if standing.fault.is_some() {
            self.give_up_part(gate, LoadEnd::TransferFailed);
        } else {
            self.on_progress(gate);
        }
    }

    /// So many pages of a part from a peer have arrived in all.
    pub(super) fn note_pages(&mut self, gate: AttemptId, pages: u64) {
        let Loads { parts, loads, .. } = &mut *self.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| pages > part.pages) else { return };
        let PartSource::Peer(fetching) = &mut part.source else { return };
        let new_pages = pages - part.pages;
        part.pages = pages;
        fetching.heard = self.cx.now;
        if let Some(load) = loads.get_mut(&part.load) {
            load.heard = self.cx.now;
            if !fetching.is_forwarded {
                load.sources.outage.end();
            }
        }
        // Fetches that share a link are judged by its whole rate. If they were given up, their prompts would queue for the engine.
        let link = fetching.link();
        for part in parts.values_mut() {
            if let PartSource::Peer(fetching) = &mut part.source
                && fetching.link() == link
            {
                fetching.rate.add(self.cx.now, new_pages);
            }
        }
    }

    /// Asks the gates of quiet fetches what has arrived of the streams that have not ended.
    pub(super) fn poll_fetches(&mut self) {
        for (gate, part) in self.loads.parts.iter_mut().filter(|(_, part)| part.is_open()) {
            if let PartSource::Peer(fetching) = &mut part.source
                && fetching.link().is_some()
                && self.cx.now.since(fetching.heard.max(fetching.polled)) >= POLL_US
            {
                fetching.polled = self.cx.now;
                self.cx.effects.push_back(NodeOutput::ReadGate(*gate));
            }
        }
    }

    /// The pages that a peer has yet to send of a part.
    pub(super) fn missing_pages(&self, part: &Part, fetching: &Fetching) -> u64 {
        let grid = self.cx.geometry.grid(part.end, fetching.has_head != Some(false));
        self.load_skip(part.load).moved(grid, part.asked.start as u32).saturating_sub(part.pages)
    }

    /// Why a part from a peer should be given up now, if it should.
    pub(super) fn reason_to_stop_fetch(&self, load: &Load, part: &Part, fetching: &Fetching) -> Option<LoadEnd> {
        let is_silent = self.cx.now.since(fetching.heard) > SILENCE_US;
        let silent_us = self.cx.now.since(load.heard);
        // A fetch that asks for no reports is not told that a stream has failed, so nothing more may come.
        if is_silent && fetching.cut.is_some_and(|cut| cut.reason == LoadEnd::Unexplained) {
            return Some(LoadEnd::Stalled);
        }
        let patience_us = patience_us(self.recompute_us(load, part.asked.start..part.end));
        if self.cx.now >= load.until || is_silent && silent_us > patience_us {
            return Some(match fetching.holder {
                Holder::Unlinked(_) if load.sources.outage.has_begun() => LoadEnd::HolderLost,
                Holder::Linked(_) if fetching.is_answered => LoadEnd::SlowLink,
                _ => LoadEnd::Stalled,
            });
        }
        let may_return = || !fetching.is_answered && self.may_return(load, part.path(), part.asked.clone());
        if is_silent && (load.purpose.is_background() || self.has_other_source(load, part) || may_return()) {
            return Some(LoadEnd::Stalled);
        }
        (load.purpose.is_awaited() && self.is_link_too_slow(load, part, fetching)).then_some(LoadEnd::SlowLink)
    }

    /// Whether the rest of a part should be computed, at the rate that its link has now.
    fn is_link_too_slow(&self, load: &Load, part: &Part, fetching: &Fetching) -> bool {
        let page_bytes = self.cx.geometry.layout.cell_bytes() as u64;
        let Some(bytes_per_s) = fetching.rate.bytes_per_s(page_bytes) else { return false };
        let fetch_us = (self.missing_pages(part, fetching) * page_bytes).saturating_mul(1_000_000) / bytes_per_s.max(1);
        let first_unsaved = if self.cx.batch.pool().windows().is_some() {
            // Blocks without the windows at their end save nothing.
            load.chain.cached
        } else if part.layers.is_some() {
            part.asked.start
        } else {
            part.asked.start + (part.pages / u64::from(self.cx.geometry.grid(0, true).layers)) as usize
        };
        !self.is_worth_waiting(load, fetch_us, self.recompute_us(load, first_unsaved..part.end))
    }

    /// Why a part from a peer has ended before block `reached`.
    pub(super) fn shortfall_of_fetch(&self, part: &Part, fetching: &Fetching, reached: usize) -> Shortfall {
        match (fetching.cut.filter(|_| reached == part.end), part.state) {
            (Some(cut), _) => Shortfall { to: cut.to.clamp(reached + 1, part.asked.end), ..cut },
            (None, PartState::GivenUp(LoadEnd::SlowLink)) => {
                let page_bytes = self.cx.geometry.layout.cell_bytes() as u64;
                let mean = (part.pages * page_bytes).saturating_mul(1_000_000) / self.cx.now.since(fetching.began).max(1);
                let read_bytes_per_s = fetching.rate.bytes_per_s(page_bytes).unwrap_or(mean);
                Shortfall { read_bytes_per_s, ..Shortfall::new(LoadEnd::SlowLink, part.asked.end) }
            }
            (None, PartState::GivenUp(reason)) => Shortfall::new(reason, part.asked.end),
            (None, _) => Shortfall::new(LoadEnd::TransferFailed, part.asked.end),
        }
    }
}
