//! Where each block is, and what each step computes. All of it is read from pools, files and the engines' steps. Of a node's words
//! only the first token is used, and that is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use millrace_core::ids::{AttemptId, BlockHash, Time, TokenId};
use millrace_core::message::{LoadEnd, LoadSource, ScoredToken, ShortLoad, Ticket};
use millrace_core::tier::run::BLOCKS_MAX;

use super::Histories;
use super::causes::{Cause, describe};
use super::files::{Stored, Volume};
use super::incidents::Trouble;
use super::shape::BLOCK_TOKENS;
use crate::callers::Caller;
use crate::event::Host;
use crate::gateway::client;
use crate::tiers::HOSTS;

/// The node that a request is told to fetch from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub host: Host,
    pub blocks: usize,
}

/// Where a request runs. An aggregated one has the same host twice.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub prefill: Host,
    pub decode: Host,
    pub holder: Option<Holder>,
}

impl Route {
    pub const fn aggregated(host: Host) -> Self {
        Self { prefill: host, decode: host, holder: None }
    }

    pub const fn runs_on(&self, host: Host) -> bool {
        self.prefill == host || self.decode == host
    }
}

/// A tier within the reach of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    Pool,
    Disk,
    Shared,
    HolderPool,
    HolderDisk,
}

/// A block that a step has computed although it was not the request's last.
#[derive(Debug)]
pub(super) struct Computed {
    pub host: Host,
    /// Its position in the request.
    pub position: usize,
    /// The tiers that held it from before the request needed it until that step.
    pub held_by: Vec<Tier>,
    /// What had become of it, if no such tier held it.
    pub fate: Cause,
}

/// What a request has to do with one host.
#[derive(Clone, Default)]
struct Presence {
    /// The leading blocks that its pool had at the arrival.
    pooled_at_arrival: usize,
    /// The leading blocks that its pool has had without a break, since the arrival or since the request's last step there.
    pooled: usize,
    /// The most leading blocks that its pool has had before the request's first step.
    pooled_while_waiting: usize,
    /// The furthest token that the request has reached there.
    reached_tokens: usize,
}

/// A request, from its arrival to its end.
pub(super) struct Request {
    pub client: u64,
    pub tenant: usize,
    pub session: Option<usize>,
    pub arrived: Time,
    pub route: Route,
    /// The prompt and its right answer.
    pub tokens: Vec<TokenId>,
    prompt_tokens: usize,
    /// The blocks that exist once it is answered.
    pub blocks: Vec<BlockHash>,
    /// How many of them were within its reach at its arrival, and not in its node's pool.
    pub blocks_to_load: usize,
    /// For each volume, whether it had each block at the arrival.
    stored_at_arrival: [Vec<bool>; Volume::ALL.len()],
    /// No probe of shared storage has to find the blocks from this one on.
    shared_reach: usize,
    presences: [Presence; HOSTS.len()],
    /// The tokens of the prompt that its prefill node has computed, each once.
    computed_tokens: BTreeSet<usize>,
    was_preempted: bool,
    /// The blocks whose cause has not been checked yet.
    pub computed: Vec<Computed>,
    has_first_token: bool,
    has_last_token: bool,
}

impl Request {
    /// `answered` has the answer after its prompt.
    pub fn new(now: Time, answered: &Ticket, blocks: Vec<BlockHash>, route: Route) -> Self {
        Self {
            client: client(answered.attempt.request),
            tenant: Caller::of(answered.attempt.request).tenant,
            session: None,
            arrived: now,
            route,
            tokens: answered.tokens.clone(),
            prompt_tokens: answered.prompt_tokens as usize,
            blocks,
            blocks_to_load: 0,
            stored_at_arrival: Default::default(),
            shared_reach: 0,
            presences: Default::default(),
            computed_tokens: BTreeSet::new(),
            was_preempted: false,
            computed: Vec::new(),
            has_first_token: false,
            has_last_token: false,
        }
    }

    pub const fn is_answered(&self) -> bool {
        self.has_first_token && self.has_last_token
    }

    /// How many of the blocks that are to be checked this tier held.
    pub fn computed_blocks_of(&self, tier: Tier) -> usize {
        self.computed.iter().filter(|computed| computed.held_by.contains(&tier)).count()
    }

    /// A host's disk lists these leading blocks from the start of their write, whether or not that succeeds.
    pub const fn pooled_while_waiting(&self, host: Host) -> usize {
        self.presences[host].pooled_while_waiting
    }

    pub fn was_stored(&self, volume: Volume, position: usize) -> bool {
        self.stored_at_arrival[volume.index()][position]
    }

    /// Whether a block was in a host's pool at the arrival, or in the request's own table there before a preemption.
    fn was_pooled(&self, host: Host, position: usize) -> bool {
        let presence = &self.presences[host];
        position < presence.pooled_at_arrival.max(presence.reached_tokens / BLOCK_TOKENS)
    }
}

/// A block of any request so far.
struct Block {
    tenant: usize,
    /// It belongs to a history that has been answered.
    is_finished: bool,
    /// Why it may be lost, and when that was over. A later request that computes it ends the excuse.
    excuse: Option<(Cause, Time)>,
}

#[derive(Default)]
pub(super) struct Ledger {
    blocks: BTreeMap<BlockHash, Block>,
    /// The blocks of damaged files, with the time at which a node that had to compute them said so.
    damaged: BTreeMap<(Volume, BlockHash), Option<Time>>,
    /// Those whose file was damaged again before that. The node may have written them in between, and not know.
    damaged_again: BTreeSet<(Volume, BlockHash)>,
    /// A disk has been nearly full, so its node may have evicted blocks.
    pub has_full_disk: bool,
    /// When each host last had a tier that was not in use.
    last_outages: [Option<Time>; HOSTS.len()],
}

impl Ledger {
    pub fn tenant_of(&self, block: &BlockHash) -> usize {
        self.blocks[block].tenant
    }

    pub fn had_outage(&self, host: Host, since: Time) -> bool {
        self.last_outages[host] >= Some(since)
    }

    pub fn note_damage(&mut self, volume: Volume, blocks: Vec<BlockHash>) {
        for block in blocks {
            if self.damaged.insert((volume, block), None) == Some(None) {
                self.damaged_again.insert((volume, block));
            }
        }
    }

    /// Whether a full disk may have given up the runs after a damaged file of this chain, which are the first to make room.
    pub fn may_lack_strays(&self, volume: Volume, chain: &[BlockHash]) -> bool {
        self.has_full_disk && chain.iter().any(|block| self.is_damaged(volume, block))
    }

    /// Whether the file of a block is damaged, and no node has had to write the block again.
    pub fn is_damaged(&self, volume: Volume, block: &BlockHash) -> bool {
        self.damaged.get(&(volume, *block)) == Some(&None)
    }

    /// Whether that was so at any time from `since` on.
    pub fn was_damaged(&self, volume: Volume, block: &BlockHash, since: Time) -> bool {
        self.damaged.get(&(volume, *block)).is_some_and(|until| until.is_none_or(|until| until >= since))
    }
}

/// The tokens that a step computes of one request.
pub(super) struct Row {
    attempt: AttemptId,
    tokens: Range<usize>,
}

impl Histories {
    /// The leading blocks of a chain that a host's pool has.
    pub(super) fn pool_prefix(&self, host: Host, blocks: &[BlockHash]) -> usize {
        let Some(node) = &self.world.hosts[host].node else { return 0 };
        blocks.partition_point(|block| node.machine.batch().resident(block).is_some())
    }

    pub(super) fn on_arrival(&mut self, attempt: AttemptId, mut request: Request, stored: &Stored) {
        self.watch_disks(stored);
        for block in &request.blocks {
            self.ledger.blocks.entry(*block).or_insert(Block { tenant: request.tenant, is_finished: false, excuse: None });
        }
        for volume in Volume::ALL {
            request.stored_at_arrival[volume.index()] =
                request.blocks.iter().map(|block| stored.on(volume).contains(block)).collect();
        }
        request.shared_reach = probe_reach(&request.stored_at_arrival[Volume::Shared.index()]);
        for host in 0..HOSTS.len() {
            let pooled = self.pool_prefix(host, &request.blocks);
            request.presences[host] = Presence { pooled_at_arrival: pooled, pooled, ..Presence::default() };
        }
        let route = request.route;
        if route.decode != route.prefill {
            request.presences[route.decode].reached_tokens = request.prompt_tokens;
        }
        let pooled = request.presences[route.prefill].pooled;
        let is_held = |position: &usize| !self.holding_tiers(&request, route.prefill, *position, stored).is_empty();
        request.blocks_to_load = (pooled..request.blocks.len()).filter(is_held).count();
        if let Some(holder) = route.holder.filter(|holder| self.is_crowded(holder.host)) {
            let only_there =
                |position: &usize| self.holding_tiers(&request, route.prefill, *position, stored) == [Tier::HolderDisk];
            let blocks = (pooled..holder.blocks).filter(only_there).count();
            self.reached.add("blocks that only the disk of a busy holder has", blocks as u64);
        }
        self.trace(format_args!(
            "request {} of tenant {}, session {:?}: {} blocks, {pooled} in the pool, {} to load; {route:?}",
            request.client,
            request.tenant,
            request.session,
            request.prompt_tokens / BLOCK_TOKENS,
            request.blocks_to_load,
        ));
        self.requests.insert(attempt, request);
    }

    /// Notes what a host's pool has evicted of the running requests' blocks.
    pub(super) fn watch_pool(&mut self, host: Host) {
        let batch = self.world.hosts[host].node.as_ref().map(|node| node.machine.batch());
        let is_pooled = |block: &BlockHash| batch.is_some_and(|batch| batch.resident(block).is_some());
        for request in self.requests.values_mut() {
            let presence = &mut request.presences[host];
            if request.computed_tokens.is_empty() {
                presence.pooled_while_waiting +=
                    request.blocks[presence.pooled_while_waiting..].iter().take_while(|block| is_pooled(block)).count();
            }
            let pooled = &request.blocks[..presence.pooled];
            if !pooled.last().is_none_or(is_pooled) {
                presence.pooled = pooled.partition_point(is_pooled);
            }
        }
    }

    pub(super) fn watch_tiers(&mut self, host: Host) {
        let Some(node) = &self.world.hosts[host].node else { return };
        let load = node.machine.tier_load();
        // A disk makes room for a write when that begins, which may be long before its file appears.
        self.ledger.has_full_disk |= load.disk.as_ref().is_some_and(|disk| disk.bytes > disk.bytes_max * 3 / 4);
        if [load.disk, load.shared].iter().flatten().any(|store| !store.up) {
            self.ledger.last_outages[host] = Some(self.world.now);
        }
    }

    /// The step that a host's engine has not finished, without its draft tokens.
    pub(super) fn rows_in_flight(&self, host: Host) -> Vec<Row> {
        let Some(step) = self.world.hosts[host].node.as_ref().and_then(|node| node.current_step()) else { return Vec::new() };
        let firsts = step.rows.chunk_by(|a, b| a.attempt == b.attempt).map(|rows| &rows[0]);
        firsts.map(|row| Row { attempt: row.attempt, tokens: row.start as usize..row.end() as usize }).collect()
    }

    /// A host's engine has finished a step.
    pub(super) fn on_step(&mut self, host: Host, rows: &[Row]) {
        for row in rows {
            if let Some(mut request) = self.requests.remove(&row.attempt) {
                self.on_row(&mut request, host, row.tokens.clone());
                self.requests.insert(row.attempt, request);
            }
        }
    }

    pub(super) fn on_token(&mut self, scored: &ScoredToken) {
        let attempt = scored.token.attempt;
        let Some(mut request) = self.requests.remove(&attempt) else { return };
        if let Some(stats) = &scored.token.prefill {
            let cached_blocks = stats.cached_tokens as usize / BLOCK_TOKENS;
            self.trace(format_args!(
                "request {}: first token, {cached_blocks} blocks cached; {}",
                request.client,
                describe(&scored.short_loads)
            ));
            check_cached_tokens(&request, stats.cached_tokens as usize);
            self.check_short_loads(&request, &scored.short_loads);
            self.check_explanation(&request, scored);
            self.check_causes(&mut request, Some(&scored.short_loads));
            self.expect_repairs(&request, &scored.short_loads);
            request.has_first_token = true;
        }
        request.has_last_token |= scored.token.finish.is_some();
        let is_answered = request.is_answered();
        self.requests.insert(attempt, request);
        if is_answered {
            self.end_request(attempt);
        }
    }

    /// A request is answered or has failed.
    pub(super) fn end_request(&mut self, attempt: AttemptId) {
        let Some(mut request) = self.requests.remove(&attempt) else { return };
        self.trace(format_args!("request {} ends", request.client));
        self.check_causes(&mut request, None);
        if request.is_answered() {
            for block in &request.blocks {
                self.ledger.blocks.entry(*block).and_modify(|block| block.is_finished = true);
            }
            self.reached.add("answers", 1);
            self.reached.add("disaggregated answers", u64::from(request.route.prefill != request.route.decode));
            self.reached.add("answers after a preemption", u64::from(request.was_preempted));
        } else {
            self.reached.add("failed requests", 1);
        }
        if let Some(session) = request.session {
            self.continue_session(session, request);
        }
    }

    /// The tenant's blocks so far may be gone.
    pub(super) fn excuse_tenant(&mut self, tenant: usize) {
        for block in self.ledger.blocks.values_mut().filter(|block| block.tenant == tenant) {
            block.excuse = Some((Cause::Deleted, self.world.now));
        }
    }

    /// The blocks that are in no file now may never be written.
    pub(super) fn excuse_unwritten(&mut self, cause: Cause) {
        let stored = self.stored();
        for (name, block) in &mut self.ledger.blocks {
            if !Volume::ALL.iter().any(|volume| stored.on(*volume).contains(name)) {
                block.excuse = Some((cause, self.world.now));
            }
        }
    }

    /// All nodes have stopped cleanly, so every finished history must be in files.
    pub(super) fn check_nothing_is_lost(&mut self) {
        let stored = self.stored();
        self.watch_disks(&stored);
        let is_lost = |block: &&BlockHash| self.fate(block, self.world.now, &stored) == Cause::Unwritten;
        let lost = self.ledger.blocks.keys().filter(is_lost).count();
        for (number, session) in self.sessions.iter().enumerate() {
            let first = session.blocks.iter().position(|block| is_lost(&block));
            let count = session.blocks.iter().filter(is_lost).count();
            self.trace(format_args!("session {number} has lost {count} of {} blocks, from {first:?} on", session.blocks.len()));
        }
        assert!(lost == 0, "I22: {lost} blocks of finished histories are in no file after a clean stop of all nodes");
    }

    fn on_row(&mut self, request: &mut Request, host: Host, tokens: Range<usize>) {
        let reached_tokens = request.presences[host].reached_tokens;
        request.was_preempted |= tokens.start < reached_tokens;
        if host == request.route.prefill {
            request.computed_tokens.extend(tokens.start..tokens.end.min(request.prompt_tokens));
        }
        // The last known token is always computed, for its logits.
        let usable_blocks = (request.prompt_tokens - 1).max(reached_tokens) / BLOCK_TOKENS;
        let positions = tokens.start.div_ceil(BLOCK_TOKENS)..tokens.end.div_ceil(BLOCK_TOKENS).min(usable_blocks);
        let mut stored = None;
        for position in positions {
            let block = &request.blocks[position];
            let existed = self.ledger.blocks[block].is_finished
                || Volume::ALL.iter().any(|volume| request.was_stored(*volume, position))
                || request.was_pooled(host, position)
                || request.presences.iter().any(|presence| position < presence.pooled_at_arrival);
            let mut computed = Computed { host, position, held_by: Vec::new(), fate: Cause::New };
            if existed {
                let stored = stored.get_or_insert_with(|| self.stored());
                self.watch_disks(stored);
                computed.held_by = self.holding_tiers(request, host, position, stored);
                computed.fate = self.fate(block, request.arrived, stored);
            }
            request.computed.push(computed);
        }
        for block in request.blocks.iter().take(tokens.end / BLOCK_TOKENS).skip(tokens.start / BLOCK_TOKENS) {
            let block = self.ledger.blocks.get_mut(block).expect("blocks are noted at the arrival");
            block.excuse.take_if(|(_, until)| *until < request.arrived);
        }
        let pooled = self.pool_prefix(host, &request.blocks[..tokens.start / BLOCK_TOKENS]);
        let presence = &mut request.presences[host];
        presence.pooled = presence.pooled.max(pooled);
        presence.reached_tokens = reached_tokens.max(tokens.end);
    }

    /// The tiers that have a block now, and from which the request could have got it all along. A block that has moved from a pool
    /// to storage meanwhile counts, because it must be written before it is evicted.
    fn holding_tiers(&self, request: &Request, host: Host, position: usize, stored: &Stored) -> Vec<Tier> {
        let block = &request.blocks[position];
        let holder = request.route.holder.filter(|holder| holder.host != host && position < holder.blocks);
        let holder = holder.map(|holder| holder.host);
        let is_in_pool = |host: Host| position < request.presences[host].pooled;
        let has_left_pool = |host: Host| request.was_pooled(host, position) && !is_in_pool(host);
        let is_on = |volume: Volume, has_moved_there: bool| {
            (request.was_stored(volume, position) || has_moved_there)
                && stored.on(volume).contains(block)
                && !self.ledger.was_damaged(volume, block, request.arrived)
        };
        let is_on_disk = |host: Host| is_on(Volume::Disk(host), has_left_pool(host));
        // Slow storage may get the block only after the request has looked for it, and from any node.
        let has_moved_to_shared = !self.shape.writes_slowly() && (has_left_pool(host) || holder.is_some_and(has_left_pool));
        let tiers = [
            (Tier::Pool, is_in_pool(host)),
            (Tier::Disk, is_on_disk(host)),
            (Tier::Shared, is_on(Volume::Shared, has_moved_to_shared) && position < request.shared_reach),
            (Tier::HolderPool, holder.is_some_and(is_in_pool)),
            (Tier::HolderDisk, holder.is_some_and(|holder| !is_in_pool(holder) && is_on_disk(holder))),
        ];
        tiers.into_iter().filter(|(_, holds)| *holds).map(|(tier, _)| tier).collect()
    }

    /// What has become of a block by now, as a request sees it that arrived at `since`.
    fn fate(&self, name: &BlockHash, since: Time, stored: &Stored) -> Cause {
        let now = self.world.now;
        let block = &self.ledger.blocks[name];
        let mut incidents = self.incidents.all.iter().filter(|incident| incident.touches(since, now));
        if incidents.clone().any(|incident| incident.trouble == Trouble::Deletion(block.tenant)) {
            return Cause::Deleted;
        }
        if Volume::ALL.iter().any(|volume| self.ledger.was_damaged(*volume, name, since)) {
            return Cause::Damaged;
        }
        let is_pooled = (0..HOSTS.len()).any(|host| self.pool_prefix(host, &[*name]) == 1);
        if is_pooled || Volume::ALL.iter().any(|volume| stored.on(*volume).contains(name)) {
            return Cause::OutOfReach;
        }
        let excuse = block.excuse.map(|(cause, _)| cause).or_else(|| incidents.find_map(|incident| incident.excuses_losses(now)));
        match excuse {
            Some(cause) => cause,
            None if self.ledger.has_full_disk => Cause::Evicted,
            None if self.shape.writes_slowly() => Cause::SlowWrites,
            None if block.is_finished => Cause::Unwritten,
            None => Cause::Unfinished,
        }
    }

    pub(super) fn watch_disks(&mut self, stored: &Stored) {
        let Some(disk_blocks) = self.shape.disk_blocks else { return };
        let is_full = |host: Host| stored.on(Volume::Disk(host)).len() as u64 > disk_blocks * 3 / 4;
        self.ledger.has_full_disk |= (0..HOSTS.len()).any(is_full);
    }

    /// A node that has computed the blocks of its own damaged file has to write them again. Slow storage may drop that write too.
    fn expect_repairs(&mut self, request: &Request, short_loads: &[ShortLoad]) {
        for short in short_loads.iter().filter(|short| short.end() == LoadEnd::Damaged) {
            self.reached.add("gaps after which a load went on", u64::from(short.is_gap));
            if short.source() != LoadSource::Disk || self.shape.writes_slowly() {
                continue;
            }
            for block in request.blocks.iter().skip(short.first_block as usize).take(short.blocks as usize) {
                let key = (Volume::Disk(request.route.prefill), *block);
                if !self.ledger.damaged_again.remove(&key) {
                    self.ledger.damaged.entry(key).and_modify(|until| *until = Some(self.world.now));
                }
            }
        }
    }
}

/// The first stored block behind a gap of several runs. A probe looks past only one.
fn probe_reach(is_stored: &[bool]) -> usize {
    let is_long_gap = |run_start: &usize| !is_stored[run_start - 1] && !is_stored[*run_start];
    let gap = (BLOCKS_MAX..is_stored.len()).step_by(BLOCKS_MAX).find(is_long_gap);
    gap.and_then(|gap| (gap..is_stored.len()).find(|at| is_stored[*at])).unwrap_or(usize::MAX)
}

/// A token that was found, and computed after a preemption, counts as cached too.
fn check_cached_tokens(request: &Request, cached_tokens: usize) {
    let not_computed = request.prompt_tokens - request.computed_tokens.len();
    let is_true = cached_tokens == not_computed || request.was_preempted && cached_tokens > not_computed;
    assert!(is_true, "I22: request {} has {cached_tokens} cached tokens, but its steps left out {not_computed}", request.client);
}
