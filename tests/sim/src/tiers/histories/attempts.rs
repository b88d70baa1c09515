//! What each attempt's steps compute, and which tiers held those blocks. It is read from the engines' steps and the ledger. Of a
//! node's words only the first token is used, which is checked, and whether it still lists a damaged block.

use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;

use millrace_control::place::Placement;
use millrace_types::ids::{AttemptId, BlockHash, NodeId, Time};
use millrace_types::message::{LoadEnd, ScoredToken, ShortLoad};

use super::Histories;
use super::causes::{Cause, describe};
use super::ledger::{Block, Place};
use crate::event::{Client, Host};
use crate::gateway::client;
use crate::tiers::HOSTS;

/// A router must know of a block that a node has had for this long.
pub(super) const PUBLISH_US: u64 = 2_000_000;

/// The node that an attempt is told to fetch from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub host: Host,
    pub blocks: usize,
}

/// Where an attempt could have got a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Pool,
    Disk,
    Shared,
    HolderPool,
    HolderDisk,
    /// The pool or the disk of a node that the router has neither chosen nor named.
    Elsewhere(Host),
}

/// A block that a step has computed although it was not the prompt's last.
#[derive(Clone, Debug)]
pub(super) struct Computed {
    pub host: Host,
    /// Its position in the prompt.
    pub position: usize,
    /// The tiers that held it from before the attempt needed it until that step.
    pub held_by: Vec<Tier>,
    /// What had become of it, if no such tier held it.
    pub fate: Cause,
}

impl Computed {
    /// Whether its node could have loaded it without more advice.
    pub fn was_in_reach(&self) -> bool {
        self.held_by.iter().any(|tier| !matches!(tier, Tier::Elsewhere(_)))
    }
}

/// How far an attempt has come on one host.
#[derive(Clone, Copy, Default)]
struct Progress {
    tokens: usize,
    last_step: Time,
}

/// One placement of a request, until it is answered or abandoned.
#[derive(Clone)]
pub(super) struct Attempt {
    pub client: Client,
    pub tenant: usize,
    pub gateway: usize,
    pub placed: Time,
    pub prefill: Host,
    /// The same host if the attempt is aggregated.
    pub decode: Host,
    pub holder: Option<Holder>,
    /// With the tokens that earlier attempts have delivered.
    prompt_tokens: usize,
    /// The blocks that exist once it is answered.
    pub blocks: Rc<[BlockHash]>,
    /// How many of them were on any node or volume at its placement, and not in its node's pool.
    pub blocks_to_load: usize,
    /// The time that each host had spent reading at its placement.
    pub earlier_read_us: [u64; HOSTS.len()],
    /// The time for which each host's streams had been held back at its placement.
    pub earlier_held_us: [u64; HOSTS.len()],
    /// For each host, the leading blocks that the router should have known there.
    known_blocks: [usize; HOSTS.len()],
    /// The positions of the blocks that were damaged on its prefill node's disk, although that node still listed them.
    pub unnoticed_damage: BTreeSet<usize>,
    progress: [Progress; HOSTS.len()],
    /// For each token of the prompt, whether its prefill node has computed it.
    is_computed: Vec<bool>,
    was_preempted: bool,
    pub computed: Vec<Computed>,
    /// How many of those have had their cause checked.
    pub checked: usize,
    /// Those of its first token.
    pub short_loads: Vec<ShortLoad>,
}

impl Attempt {
    /// The tokens of the prompt that its prefill node has computed, each once. `None` after a preemption, because a token that was
    /// found and later computed counts as cached too.
    pub fn computed_tokens(&self) -> Option<usize> {
        (!self.was_preempted).then(|| self.is_computed.iter().filter(|is_computed| **is_computed).count())
    }

    /// The first time that it has computed the block at this position.
    pub fn computed_at(&self, position: usize) -> Option<&Computed> {
        self.computed.iter().find(|computed| computed.position == position)
    }

    /// How many of the blocks that it has computed this tier held.
    pub fn computed_blocks_of(&self, tier: Tier) -> usize {
        self.computed.iter().filter(|computed| computed.held_by.contains(&tier)).count()
    }

    /// The host whose pool or storage is behind a tier, for a step on `host`.
    pub fn source(&self, tier: Tier, host: Host) -> Host {
        match (tier, self.holder) {
            (Tier::HolderPool | Tier::HolderDisk, Some(holder)) => holder.host,
            (Tier::Elsewhere(other), _) => other,
            _ => host,
        }
    }
}

/// The tokens that a step computes of one attempt.
pub(super) struct Row {
    attempt: AttemptId,
    tokens: Range<usize>,
}

impl Histories {
    pub(super) fn host_of(&self, node: NodeId) -> Option<Host> {
        (0..HOSTS.len()).find(|host| self.world.number(*host) == Some(node))
    }

    pub(super) fn block(&self, attempt: &Attempt, position: usize) -> &Block {
        &self.ledger.blocks[&attempt.blocks[position]]
    }

    /// The positions in a chain whose files on a host's disk are damaged, before the last block that its node lists.
    fn unnoticed_damage(&self, host: Host, chain: &[BlockHash]) -> BTreeSet<usize> {
        let is_damaged = |position: &usize| self.ledger.blocks[&chain[*position]].was_damaged(Place::Disk(host), self.world.now);
        let mut damaged = BTreeSet::from_iter((0..chain.len()).filter(is_damaged));
        if !damaged.is_empty() {
            let listed = BTreeSet::from_iter(self.world.hosts[host].node.iter().flat_map(|node| node.machine.listed_blocks()));
            let last_listed = chain.iter().rposition(|hash| listed.contains(hash));
            damaged.retain(|position| Some(*position) <= last_listed);
        }
        damaged
    }

    /// A gateway has placed a request.
    pub(super) fn begin_attempt(&mut self, client: Client, placement: &Placement) {
        self.end_attempt(client, false);
        self.ledger.read_all(&self.world);
        let now = self.world.now;
        let call = &self.calls[&client];
        let ticket = &placement.assignment.ticket;
        let host_of = |node: NodeId| self.host_of(node).expect("the router chooses among members");
        let prefill = host_of(placement.prefill.node);
        let decode = ticket.decode.as_ref().map_or(prefill, |peer| host_of(peer.node));
        let holder = placement.assignment.options.reads.holder.as_ref();
        let holder = holder.map(|(source, blocks)| Holder { host: host_of(source.peer.node), blocks: *blocks as usize });
        let blocks = Vec::from_iter(call.blocks.iter().map(|block| &self.ledger.blocks[block]));
        let published = Time(now.0.saturating_sub(PUBLISH_US));
        let known_blocks = std::array::from_fn(|host| {
            let places = [Place::Pool(host), Place::Disk(host)];
            let is_held = |block: &Block| places.iter().any(|place| block.usable_since(*place).is_some());
            blocks.iter().take_while(|block| is_held(block) && places.iter().any(|place| block.was_in(*place, published))).count()
        });
        let is_to_load =
            |block: &&&Block| !block.was_in(Place::Pool(prefill), now) && block.copies.iter().any(|copy| copy.is_usable());
        let mut attempt = Attempt {
            client,
            tenant: call.ask.tenant,
            gateway: call.gateway,
            placed: now,
            prefill,
            decode,
            holder,
            prompt_tokens: ticket.tokens.len(),
            blocks: call.blocks.clone(),
            blocks_to_load: blocks.iter().filter(is_to_load).count(),
            earlier_read_us: std::array::from_fn(|host| self.world.storage.total_read_us(host)),
            earlier_held_us: std::array::from_fn(|host| self.world.slow_streams[host].total_us),
            known_blocks,
            unnoticed_damage: self.unnoticed_damage(prefill, &call.blocks),
            progress: [Progress { tokens: 0, last_step: now }; HOSTS.len()],
            is_computed: vec![false; ticket.tokens.len()],
            was_preempted: false,
            computed: Vec::new(),
            checked: 0,
            short_loads: Vec::new(),
        };
        if decode != prefill {
            attempt.progress[decode].tokens = attempt.prompt_tokens;
        }
        self.trace(format_args!(
            "request {client} of tenant {}, session {:?}, at gateway {}: {} blocks on {prefill} and {decode}, {} to load, {holder:?}; \
             hosts have {known_blocks:?}",
            attempt.tenant,
            call.session,
            attempt.gateway,
            attempt.prompt_tokens / self.block_tokens(),
            attempt.blocks_to_load,
        ));
        if let Some(holder) = holder.filter(|holder| self.is_crowded(holder.host)) {
            let is_only_there = |position: &usize| self.holding_tiers(&attempt, prefill, *position) == [Tier::HolderDisk];
            let blocks = (0..holder.blocks).filter(is_only_there).count();
            self.reached.add("blocks that only the disk of a busy holder has", blocks as u64);
        }
        self.attempts.insert(ticket.attempt, attempt);
        let call = self.call(client);
        call.attempt = Some(ticket.attempt);
        call.answer.attempts += 1;
        call.answer.prefill_host = prefill;
        call.answer.host = decode;
    }

    /// Ends the running attempt of a request, if it has one.
    pub(super) fn end_attempt(&mut self, client: Client, is_answered: bool) {
        let Some(mut attempt) = self.call(client).attempt.take().and_then(|id| self.attempts.remove(&id)) else { return };
        self.check_causes(&mut attempt, false);
        if !is_answered {
            return;
        }
        self.ledger.read(&self.world, Place::Pool(attempt.decode));
        for block in attempt.blocks.iter() {
            let block = self.ledger.blocks.get_mut(block).expect("blocks are noted with their request");
            // The last block may have left the pool before the ledger saw it.
            if !block.copies.is_empty() {
                block.used = block.used.max(Some(attempt.placed));
            }
        }
        self.reached.add("disaggregated answers", u64::from(attempt.prefill != attempt.decode));
        self.reached.add("answers after a preemption", u64::from(attempt.was_preempted));
        self.reached.add("answers of a hybrid model", u64::from(self.is_hybrid()));
    }

    /// The step that a host's engine has not finished, without its draft tokens.
    pub(super) fn rows_in_flight(&self, host: Host) -> Vec<Row> {
        let Some(step) = self.world.hosts[host].node.as_ref().and_then(|node| node.current_step()) else { return Vec::new() };
        let firsts = step.rows.chunk_by(|a, b| a.attempt == b.attempt).map(|rows| &rows[0]);
        firsts.map(|row| Row { attempt: row.attempt, tokens: row.start as usize..row.end() as usize }).collect()
    }

    /// A host's engine has finished a step.
    pub(super) fn on_step(&mut self, host: Host, rows: &[Row]) {
        self.ledger.read(&self.world, Place::Pool(host));
        for row in rows {
            self.count_row(row);
            if let Some(mut attempt) = self.attempts.remove(&row.attempt) {
                self.on_row(&mut attempt, host, row.tokens.clone());
                self.attempts.insert(row.attempt, attempt);
            }
        }
    }

    /// A gateway hears a token.
    pub(super) fn on_token(&mut self, scored: &ScoredToken) {
        let Some(stats) = &scored.token.prefill else { return };
        let Some(mut attempt) = self.attempts.remove(&scored.token.attempt) else { return };
        let client = attempt.client;
        let cached_tokens = stats.cached_tokens as usize;
        let cached_blocks = cached_tokens / self.block_tokens();
        self.trace(format_args!("request {client}: first token, {cached_blocks} blocks cached; {}", describe(&scored.short_loads)));
        if let Some(computed_tokens) = attempt.computed_tokens() {
            let left_out = attempt.prompt_tokens - computed_tokens;
            assert!(
                cached_tokens == left_out,
                "I22: request {client} has {cached_tokens} cached tokens, but its steps left out {left_out}"
            );
        }
        attempt.short_loads.clone_from(&scored.short_loads);
        self.ledger.read_all(&self.world);
        self.check_short_loads(&attempt);
        if attempt.short_loads.iter().any(|short| short.end() == LoadEnd::SlowLink) {
            self.last_slow_links[attempt.source(Tier::HolderDisk, attempt.prefill)] = Some(self.world.now);
        }
        self.check_causes(&mut attempt, true);
        if scored.token.index == 0 {
            self.call(client).prefilled = Some(attempt.clone());
        }
        self.attempts.insert(scored.token.attempt, attempt);
    }

    /// Counts the work of an engine, also for an attempt that its gateway has abandoned.
    fn count_row(&mut self, row: &Row) {
        let block_tokens = self.block_tokens();
        let Some(call) = self.calls.get_mut(&client(row.attempt.request)) else { return };
        call.answer.computed_tokens += row.tokens.end.min(call.ask.tokens.len()).saturating_sub(row.tokens.start) as u64;
        for block in call.blocks.iter().take(row.tokens.end / block_tokens).skip(row.tokens.start / block_tokens) {
            let block = self.ledger.blocks.get_mut(block).expect("blocks are noted with their request");
            if std::mem::replace(&mut block.was_computed, true) {
                self.recomputed_tokens += block_tokens as u64;
            }
        }
    }

    fn on_row(&mut self, attempt: &mut Attempt, host: Host, tokens: Range<usize>) {
        let block_tokens = self.block_tokens();
        let reached_tokens = attempt.progress[host].tokens;
        attempt.was_preempted |= tokens.start < reached_tokens;
        if host == attempt.prefill {
            let end = tokens.end.min(attempt.prompt_tokens);
            attempt.is_computed[tokens.start.min(end)..end].fill(true);
        }
        // The last known token is always computed, for its logits.
        let usable_blocks = (attempt.prompt_tokens - 1).max(reached_tokens) / block_tokens;
        for position in tokens.start.div_ceil(block_tokens)..tokens.end.div_ceil(block_tokens).min(usable_blocks) {
            let mut computed = Computed { host, position, held_by: Vec::new(), fate: Cause::New };
            if !self.block(attempt, position).copies.is_empty() {
                self.ledger.read_all(&self.world);
                computed.held_by = self.holding_tiers(attempt, host, position);
                computed.fate = self.fate(self.block(attempt, position), attempt.placed);
            }
            attempt.computed.push(computed);
        }
        attempt.progress[host] = Progress { tokens: reached_tokens.max(tokens.end), last_step: self.world.now };
    }

    /// The tiers that have a block now, and from which the attempt could have got it all along. A block that has moved from a pool
    /// to storage meanwhile counts, because it must be written before it is evicted.
    fn holding_tiers(&self, attempt: &Attempt, host: Host, position: usize) -> Vec<Tier> {
        let block = self.block(attempt, position);
        let progress = attempt.progress[host];
        // After a preemption, an attempt needs its own blocks again.
        let is_own = position < progress.tokens / self.block_tokens();
        let needed = if is_own { progress.last_step } else { attempt.placed };
        let stayed_in = |place: Place, since: Time| block.usable_since(place).is_some_and(|from| from <= since);
        let has_left_pool = |host: Host| {
            let was_held_up = self.incidents_since(attempt.placed).any(|incident| incident.holds_up_writes_of(host));
            !was_held_up && block.was_in(Place::Pool(host), needed) && !stayed_in(Place::Pool(host), needed)
        };
        let is_on =
            |volume: Place, has_moved_there: bool| stayed_in(volume, if has_moved_there { self.world.now } else { attempt.placed });
        let is_in_pool = |host: Host| stayed_in(Place::Pool(host), attempt.placed);
        let is_on_disk = |host: Host| is_on(Place::Disk(host), has_left_pool(host));
        let holder = attempt.holder.filter(|holder| holder.host != host && position < holder.blocks).map(|holder| holder.host);
        let tiers = [
            (Tier::Pool, stayed_in(Place::Pool(host), needed)),
            (Tier::Disk, is_on_disk(host)),
            (Tier::Shared, is_on(Place::Shared, has_left_pool(host) || holder.is_some_and(has_left_pool))),
            (Tier::HolderPool, holder.is_some_and(is_in_pool)),
            (Tier::HolderDisk, holder.is_some_and(|holder| !is_in_pool(holder) && is_on_disk(holder))),
        ];
        let mut tiers = Vec::from_iter(tiers.into_iter().filter(|(_, holds)| *holds).map(|(tier, _)| tier));
        // The router answers only for blocks that it has given the node no way to get.
        if tiers.is_empty() && holder.is_none() && !is_own && position >= attempt.known_blocks[host] {
            let has_it = |other: &Host| position < attempt.known_blocks[*other] && (is_in_pool(*other) || is_on_disk(*other));
            tiers.extend((0..HOSTS.len()).filter(has_it).map(Tier::Elsewhere));
        }
        tiers
    }
}
