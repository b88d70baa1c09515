//! A gateway's history, fed as a coordinator feeds it, and I23: the cause that it states for a miss is true, or unknown.
//!
//! A block may have had several copies, and the fate of any of them is a true cause. A gateway follows only sampled blocks, so a cause
//! has to hold for one of the blocks between two samples.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_control::history::{Cause, Found, History, Holding, Place, Reason, Span, Summary, Survey};
use millrace_control::types::RequestSpec;
use millrace_core::ids::{AttemptId, BlockHash, Time};
use millrace_core::message::{Evict, LoadEnd, LossReport, ScoredToken, ShortLoad, Ticket};
use millrace_core::route::reads::Reach;

use super::Histories;
use super::causes::positions;
use super::files::{Stored, Volume};
use super::incidents::Trouble;
use super::shape::BLOCK_TOKENS;
use super::truth::{Request, Route};
use crate::callers::{Caller, TENANTS};
use crate::event::Host;
use crate::tiers::HOSTS;

/// Samples are at most their position divided by this apart.
const SAMPLE_DIVISOR: usize = 16;
/// A prompt counts as in flight until the KV index has had this long to list its blocks.
const INDEX_LAG_US: u64 = 2_000_000;

#[derive(Default)]
pub(super) struct Explainer {
    history: History,
    /// The prompts that have no first token yet.
    prompts: BTreeMap<AttemptId, Prompt>,
    /// The first token of the last prompt that had a block, and that prompt's arrival.
    last_uses: BTreeMap<BlockHash, Use>,
}

#[derive(Clone, Copy)]
struct Use {
    arrived: Time,
    first_token: Time,
}

struct Prompt {
    summary: Summary,
    survey: Survey,
    found: Found,
    /// For each host, the leading blocks that it had at the arrival.
    held_at_arrival: [usize; HOSTS.len()],
}

/// One stated cause for one block.
#[derive(Clone, Copy)]
struct Statement<'a> {
    request: &'a Request,
    prompt: &'a Prompt,
    stored: &'a Stored,
    /// Those of its first token. I22 checks that each is true.
    short_loads: &'a [ShortLoad],
    reason: Reason,
    position: usize,
}

impl Histories {
    /// The gateway places a request.
    pub(super) fn survey(&mut self, ticket: &Ticket, route: Route, stored: &Stored) {
        let tenant = TENANTS[Caller::of(ticket.attempt.request).tenant];
        let mut spec = RequestSpec::new(tenant.into(), ticket.tokens.clone(), ticket.sampling.clone());
        spec.tenant_key = Some(ticket.tenant_key);
        let mut survey = self.world.survey(&spec);
        let node = self.world.number(route.prefill);
        let mut plan = Reach::default();
        plan.memory_blocks = survey.holdings.iter().find(|holding| Some(holding.node) == node).map_or(0, |own| own.blocks);
        if let Some(holder) = route.holder {
            plan.holder = self.world.number(holder.host);
            // A router plans by the KV index, which may still list a block that the holder has just evicted.
            let listed = survey.holdings.iter().find(|holding| Some(holding.node) == plan.holder).map_or(0, |own| own.blocks);
            plan.peer_blocks = listed.max(holder.blocks as u32).saturating_sub(plan.memory_blocks);
        }
        survey.plan = Some(plan);
        let mut summary = Summary::of(&spec, "model", BLOCK_TOKENS as u16, &survey).expect("the tenant has a key");
        let keeper = self.world.source(route.decode).expect("requests go to nodes that have joined").peer;
        summary.place(ticket.attempt.request.0, keeper.node, keeper.epoch);
        let mut found = Found::default();
        found.node = node;
        found.start = self.explainer.history.start(self.now_ms(), &summary);
        summary.find_anchors(&spec, found.start);
        let held_at_arrival = std::array::from_fn(|host| self.held_prefix(host, &survey, stored));
        self.explainer.prompts.insert(ticket.attempt, Prompt { summary, survey, found, held_at_arrival });
    }

    /// A node also has the blocks that it has copied for a write that has not ended, so one that lists more than its files is asked.
    fn held_prefix(&self, host: Host, survey: &Survey, stored: &Stored) -> usize {
        let in_files = self.listed_prefix(host, &survey.names, stored);
        let lists_more = |holding: &Holding| Some(holding.node) == self.world.number(host) && holding.blocks as usize > in_files;
        let Some(node) = self.world.hosts[host].node.as_ref().filter(|_| survey.holdings.iter().any(lists_more)) else {
            return in_files;
        };
        let held = BTreeSet::from_iter(node.machine.held_blocks());
        survey.names.iter().take_while(|block| held.contains(block)).count().max(in_files)
    }

    pub(super) fn hear_losses(&mut self, host: Host, report: &LossReport) {
        let now_ms = self.now_ms();
        if let Some(source) = self.world.source(host) {
            self.explainer.history.lost(now_ms, (source.peer.node, source.peer.epoch), report);
        }
    }

    pub(super) fn hear_deletion(&mut self, what: &Evict) {
        let now_ms = self.now_ms();
        self.explainer.history.deleted(now_ms, what);
    }

    /// Explains a request at its first token, and checks that. Call it before the request's computed blocks are cleared.
    pub(super) fn check_explanation(&mut self, request: &Request, scored: &ScoredToken) {
        let Some(mut prompt) = self.explainer.prompts.remove(&scored.token.attempt) else { return };
        prompt.found.cached_tokens = scored.token.prefill.as_ref().map_or(0, |stats| stats.cached_tokens);
        let explanation = self.explainer.history.explain(&prompt.summary, &prompt.survey, prompt.found, &scored.short_loads);
        assert_eq!(
            explanation.computed_tokens() + prompt.found.cached_tokens,
            prompt.summary.tokens,
            "I23: tokens without a cause"
        );
        let stored = self.stored();
        self.watch_disks(&stored);
        for span in &explanation.spans {
            self.trace(format_args!("request {}: the gateway says {span:?}", request.client));
            self.reached.add(&format!("tokens explained as {}", span.reason.cause.as_str()), span.tokens.len() as u64);
            let short_loads = &scored.short_loads;
            let statement = Statement { request, prompt: &prompt, stored: &stored, short_loads, reason: span.reason, position: 0 };
            self.check_span(statement, span);
        }
        for block in &prompt.survey.names {
            self.explainer.last_uses.insert(*block, Use { arrived: request.arrived, first_token: self.world.now });
        }
        prompt.summary.note_outcome(self.now_ms(), &explanation);
        self.explainer.history.add(Arc::new(prompt.summary));
    }

    fn check_span(&self, statement: Statement, span: &Span) {
        let usable_blocks = (statement.prompt.summary.tokens as usize - 1) / BLOCK_TOKENS;
        let blocks = span.tokens.start as usize / BLOCK_TOKENS..(span.tokens.end as usize / BLOCK_TOKENS).min(usable_blocks);
        let is_true = |position: usize| self.is_true_cause(Statement { position, ..statement });
        for position in blocks.filter(|position| !is_true(*position)) {
            let reach = position / SAMPLE_DIVISOR + 1;
            let mut neighbours = position.saturating_sub(reach)..(position + reach + 1).min(usable_blocks);
            assert!(
                neighbours.any(is_true),
                "I23: request {} is told {span:?}, which is not true of block {position}",
                statement.request.client
            );
        }
    }

    fn is_true_cause(&self, statement: Statement) -> bool {
        let Statement { request, prompt, stored, short_loads, reason, position } = statement;
        let block = &request.blocks[position];
        let last_use = self.explainer.last_uses.get(block);
        let since = last_use.map_or(request.arrived, |last| last.arrived.min(request.arrived));
        let now = self.world.now;
        let happened = |is_meant: &dyn Fn(Trouble) -> bool| {
            let mut incidents = self.incidents.all.iter().filter(|incident| incident.touches(since, now));
            incidents.any(|incident| is_meant(incident.trouble))
        };
        let host = (0..HOSTS.len()).find(|host| reason.node.is_some() && self.world.number(*host) == reason.node);
        let volume = if reason.place == Some(Place::Shared) { Some(Volume::Shared) } else { host.map(Volume::Disk) };
        let computed = request.computed.iter().find(|computed| computed.position == position);
        // The source may have lost the block between the end of the load and the step that computed it.
        let was_at_source = match volume {
            Some(Volume::Disk(source)) => position < prompt.held_at_arrival[source].max(request.pooled_while_waiting(source)),
            _ => request.was_stored(Volume::Shared, position),
        };
        // It may also have got the block while the request waited for its turn.
        let was_at_source = was_at_source || volume.is_some_and(|volume| stored.on(volume).contains(block));
        // Only a read finds damage. Storage that is not read costs the blocks of a damaged file as it costs the others.
        let is_unread_damage = volume.is_some_and(|volume| self.ledger.was_damaged(volume, block, request.arrived));
        let not_loaded = |end: LoadEnd| {
            let was_at_source = was_at_source || is_unread_damage && matches!(end, LoadEnd::SlowStorage | LoadEnd::Stalled);
            let is_stated = short_loads.iter().any(|short| short.end() == end && positions(short).contains(&position));
            is_stated && was_at_source || computed.is_some_and(|computed| self.confirms_for(request, computed, end))
        };
        // A block that its node could have loaded was not lost.
        let was_lost = computed.is_none_or(|computed| computed.held_by.is_empty());
        let was_deleted = happened(&|trouble| trouble == Trouble::Deletion(request.tenant));
        match reason.cause {
            Cause::Unknown => true,
            Cause::New => last_use.is_none(),
            Cause::InFlight => last_use.is_some_and(|last| last.first_token.after(INDEX_LAG_US) >= request.arrived),
            Cause::PassedOver => {
                let is_asked = |host: Host| request.route.holder.is_some_and(|asked| asked.host == host && position < asked.blocks);
                host.is_some_and(|host| position < prompt.held_at_arrival[host] && !is_asked(host))
            }
            Cause::Evicted => was_lost && self.ledger.has_full_disk,
            // A disk gives up the records after one whose write was dropped.
            Cause::Unwritten => {
                let had_gap = |volume: Volume| (0..=position).any(|at| !request.was_stored(volume, at));
                // A deletion since the arrival takes the record, and the block may then be computed and dropped again.
                let is_gone = |volume: Volume| was_deleted && !stored.on(volume).contains(block);
                was_lost && volume.is_some_and(|volume| had_gap(volume) || is_gone(volume))
            }
            Cause::Deleted => was_deleted,
            Cause::Damaged => volume.is_some_and(|volume| {
                let is_stray =
                    !stored.on(volume).contains(block) && self.ledger.may_lack_strays(volume, &request.blocks[..position]);
                self.ledger.was_damaged(volume, block, since) || is_stray
            }),
            Cause::NodeLost => {
                let has_ended = |trouble| matches!(trouble, Trouble::Stop(ended) | Trouble::Kill(ended) if Some(ended) == host);
                happened(&has_ended) || not_loaded(LoadEnd::HolderLost)
            }
            Cause::StorageDown => host.is_some_and(|host| self.had_outage(host, since)),
            Cause::SlowStorage => not_loaded(LoadEnd::SlowStorage),
            Cause::Stalled => not_loaded(LoadEnd::Stalled),
            Cause::TransferFailed => not_loaded(LoadEnd::TransferFailed),
            Cause::HolderBusy => not_loaded(LoadEnd::HolderBusy),
            // No model here has states, no client changes a prompt, and none bypasses the cache.
            _ => false,
        }
    }

    const fn now_ms(&self) -> u64 {
        self.world.now.0 / 1000
    }
}
