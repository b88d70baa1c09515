//! Each gateway's history, fed as a coordinator feeds it, and I23: it gives every computed token a cause that is true, or unknown.
//!
//! A block may have had several copies, and the fate of any of them is a true cause. A gateway follows only sampled blocks, so a cause
//! has to hold for one of the blocks between two samples.

use std::sync::Arc;

use millrace_control::history::{self, Cause, Found, Reason, Span, Summary, Survey};
use millrace_control::place::Placement;
use millrace_control::request::RequestState;
use millrace_types::ids::{Epoch, NodeId, Time};
use millrace_types::message::{Evict, LoadEnd, LossReport, ScoredToken};

use super::Histories;
use super::attempts::{Attempt, PUBLISH_US};
use super::causes::positions;
use super::incidents::Trouble;
use super::ledger::{Block, BlockCopy, Exit, Place, Prompted};
use crate::event::{Client, Host};
use crate::tiers::HOSTS;
use crate::tiers::net::End;

/// Samples are at most their position divided by this apart.
const SAMPLE_DIVISOR: usize = 16;
/// The router avoids a slow link for this long.
const AVOIDED_US: u64 = 32_000_000;

/// What a gateway keeps of a prompt from its placement to its first token.
pub(super) struct Prompt {
    summary: Summary,
    survey: Survey,
    found: Found,
}

/// One stated cause for one block.
#[derive(Clone, Copy)]
struct Statement<'a> {
    attempt: &'a Attempt,
    /// When the client sent the request.
    began: Time,
    reason: Reason,
    position: usize,
}

impl Histories {
    /// A gateway has placed a request.
    pub(super) fn survey(&mut self, client: Client, request: &RequestState, placement: &mut Placement) {
        if request.delivered() > 0 {
            return;
        }
        let survey = std::mem::take(&mut placement.survey);
        let mut summary = Summary::of(request.spec(), "model", self.block_tokens() as u16, &survey).expect("the tenant has a key");
        let keeper = placement.assignment.ticket.decode.as_ref().unwrap_or(&placement.prefill);
        summary.place(request.id().0, keeper.node, keeper.epoch);
        let mut found = Found { node: Some(placement.prefill.node), has_states: self.is_hybrid(), ..Default::default() };
        let now_ms = self.now_ms();
        found.start = self.histories[self.calls[&client].gateway].start(now_ms, &summary);
        summary.find_anchors(request.spec(), found.start);
        self.call(client).prompt = Some(Prompt { summary, survey, found });
    }

    /// A gateway that is down hears what the first that runs does, because it copies that one's history when it starts.
    pub(super) fn hear_losses(&mut self, at: usize, process: (NodeId, Epoch), report: &LossReport) {
        let now_ms = self.now_ms();
        let is_first = (0..at).all(|other| self.world.replica(other).is_none());
        for (other, history) in self.histories.iter_mut().enumerate() {
            if other == at || is_first && self.world.replica(other).is_none() {
                history.lost(now_ms, process, report);
            }
        }
    }

    pub(super) fn hear_deletion(&mut self, what: &Evict) {
        let now_ms = self.now_ms();
        for history in &mut self.histories {
            history.deleted(now_ms, what);
        }
    }

    /// Has a gateway explain a request at its first token, and checks that.
    pub(super) fn explain(&mut self, client: Client, found_tokens: u32) {
        let now_ms = self.now_ms();
        let Some(Prompt { mut summary, survey, mut found }) = self.call(client).prompt.take() else { return };
        let call = &self.calls[&client];
        let attempt = call.prefilled.as_ref().expect("a first token has an attempt");
        found.cached_tokens = found_tokens;
        let explanation = self.histories[call.gateway].explain(&summary, &survey, found, &attempt.short_loads);
        let explained = explanation.computed_tokens() as usize;
        let computed = attempt.computed_tokens().unwrap_or(0);
        assert!(explained >= computed, "I23: request {client} computes {computed} tokens, and its gateway explains {explained}");
        for span in &explanation.spans {
            self.trace(format_args!("request {client}: the gateway says {span:?}"));
            self.reached.add(&format!("tokens explained as {}", span.reason.cause.as_str()), span.tokens.len() as u64);
            let statement = Statement { attempt, began: call.began, reason: span.reason, position: 0 };
            self.check_span(statement, span, summary.tokens as usize);
        }
        let prompted = Prompted { began: call.began, first_token: self.world.now };
        for block in &survey.names {
            self.ledger.blocks.entry(*block).or_default().last_prompt = Some(prompted);
        }
        summary.note_outcome(now_ms, &explanation);
        let summary = Arc::new(summary);
        for history in &mut self.histories {
            history.add(summary.clone());
        }
        self.call(client).answer.explanation = explanation;
    }

    /// An attempt has computed its prompt. If the client has tokens already, its gateway must explain what was computed again.
    pub(super) fn explain_recomputed(&mut self, client: Client, request: &RequestState, scored: &ScoredToken) {
        let Some(stats) = scored.token.prefill.as_ref().filter(|_| self.attempts.contains_key(&scored.token.attempt)) else {
            return;
        };
        let block_tokens = self.block_tokens();
        let usable_tokens = (request.spec().tokens.len() - 1) / block_tokens * block_tokens;
        let Some(explanation) = request.explain_recomputed(stats, block_tokens as u32) else {
            let is_explained = request.delivered() == 0 || stats.cached_tokens as usize >= usable_tokens;
            return assert!(is_explained, "I23: request {client} computes its prompt again, and its gateway does not say why");
        };
        for span in &explanation.spans {
            self.trace(format_args!("request {client}: the gateway adds {span:?}"));
            let host = span.reason.node.and_then(|node| self.host_of(node));
            let is_true = host.is_none_or(|host| self.was_away(host, self.calls[&client].began));
            assert!(is_true, "I23: request {client} is told {span:?}, but nothing has happened to that node");
        }
        self.reached.add("tokens explained after the first token", explanation.computed_tokens().into());
        self.call(client).answer.explanation.add_recomputed(&explanation);
    }

    /// Whether an incident from `since` on has kept a host from a gateway or from another node.
    fn was_away(&self, host: Host, since: Time) -> bool {
        let is_cut_off = |trouble: Trouble| (0..HOSTS.len()).any(|other| trouble.separates(End::Node(host), End::Node(other)));
        self.happened(since, |trouble| self.hides(trouble, host) || is_cut_off(trouble) || matches!(trouble, Trouble::LinkReset(_)))
    }

    fn check_span(&self, statement: Statement, span: &Span, prompt_tokens: usize) {
        let block_tokens = self.block_tokens();
        let usable_blocks = (prompt_tokens - 1) / block_tokens;
        let end = (span.tokens.end as usize / block_tokens).min(usable_blocks);
        let is_true = |position: usize| self.is_true_cause(Statement { position, ..statement });
        for position in (span.tokens.start as usize / block_tokens..end).filter(|position| !is_true(*position)) {
            let reach = position / SAMPLE_DIVISOR + 1;
            // A hybrid model that lacks a block also computes those before it, back to a state.
            let last = if self.is_hybrid() { end } else { position };
            let mut neighbours = position.saturating_sub(reach)..(last + reach + 1).min(usable_blocks);
            let attempt = statement.attempt;
            assert!(
                neighbours.any(is_true),
                "I23: request {} is told {span:?}, which is not true of block {position}: {:?}",
                attempt.client,
                self.block(attempt, position)
            );
        }
    }

    fn is_true_cause(&self, statement: Statement) -> bool {
        let Statement { attempt, began, reason, position } = statement;
        let block = self.block(attempt, position);
        let since = block.last_prompt.map_or(began, |last| last.began.min(began));
        let host = reason.node.and_then(|node| self.host_of(node));
        let volume = if reason.place == Some(history::Place::Shared) { Some(Place::Shared) } else { host.map(Place::Disk) };
        let is_named = |copy: &&BlockCopy| Some(copy.place) == volume || host.is_some_and(|host| copy.place == Place::Pool(host));
        let mut named_losses = block.copies.iter().filter(is_named).filter(|copy| copy.until >= Some(since));
        let lag = Time(attempt.placed.0.saturating_sub(PUBLISH_US));
        // Only a read finds damage, so a full volume may evict a file that is gone.
        let is_unread_damage =
            volume.is_some_and(|volume| block.was_damaged(volume, since) && self.ledger.was_crowded(volume, since));
        // A node that has found damage has the block as unwritten again.
        let awaited_repair = host.is_some_and(|host| block.was_in_since(Place::Pool(host), since))
            && volume.into_iter().chain([Place::Shared]).any(|volume| block.was_damaged(volume, since));
        match reason.cause {
            Cause::Unknown => true,
            Cause::New => block.last_prompt.is_none(),
            Cause::InFlight => block.last_prompt.is_some_and(|last| last.first_token >= lag),
            Cause::PassedOver => host.is_some_and(|host| {
                let is_asked = attempt.holder.is_some_and(|asked| asked.host == host && position < asked.blocks);
                !is_asked && self.was_listed(block, host, attempt.placed)
            }),
            Cause::NoState => self.is_hybrid(),
            Cause::Evicted => {
                !self.could_load(statement) && (is_unread_damage || named_losses.any(|copy| copy.exit == Some(Exit::NoRoom)))
            }
            Cause::Unwritten => {
                !self.could_load(statement) && (awaited_repair || named_losses.any(|copy| self.was_unwritten(block, copy)))
            }
            Cause::Deleted => self.happened(since, |trouble| trouble == Trouble::Deletion(attempt.tenant)),
            Cause::Damaged => volume.is_some_and(|volume| block.was_damaged(volume, since)),
            Cause::NodeLost => host.is_some_and(|host| self.was_away(host, since)),
            Cause::StorageDown => host.is_some_and(|host| self.had_outage(host, since)),
            Cause::SlowStorage => {
                let is_avoided =
                    |host: Host| self.was_listed(block, host, attempt.placed) && self.was_storage_slow(host, attempt.placed);
                host.is_some_and(is_avoided) || self.was_not_loaded(statement, volume, LoadEnd::SlowStorage)
            }
            Cause::Stalled => [LoadEnd::Stalled, LoadEnd::SlowLink].iter().any(|end| self.was_not_loaded(statement, volume, *end)),
            Cause::TransferFailed => {
                let was_slow = |host: Host| self.last_slow_links[host].is_some_and(|at| attempt.placed.since(at) <= AVOIDED_US);
                host.is_some_and(|host| self.was_away(host, since) || was_slow(host))
            }
            Cause::HolderBusy => self.was_not_loaded(statement, volume, LoadEnd::HolderBusy),
            // No client changes a prompt, and none bypasses the cache.
            _ => false,
        }
    }

    /// Whether a host has had a block at any time from `since` on, or has believed so: only a read finds damage, and a
    /// disk lists a block from the start of its write.
    fn was_listed(&self, block: &Block, host: Host, since: Time) -> bool {
        let disk = Place::Disk(host);
        let hold_up = self.incidents_since(since).find(|incident| incident.holds_up_writes_of(host));
        block.was_in_since(Place::Pool(host), hold_up.map_or(since, |incident| incident.from.min(since)))
            || block.was_in_since(disk, since)
            || block.was_damaged(disk, since)
    }

    /// Whether a copy has left a pool before its node's storage had the block, or a disk behind a block that was never written.
    fn was_unwritten(&self, block: &Block, copy: &BlockCopy) -> bool {
        let (Some(host), Some(ended)) = (copy.place.host(), copy.until) else { return false };
        if copy.place.is_pool() {
            // A node cannot know whether full shared storage has a block that another node wrote.
            let may_lack_shared = !block.was_in(Place::Shared, ended) || copy.exit == Some(Exit::NoRoom);
            return may_lack_shared && !block.was_in(Place::Disk(host), ended);
        }
        self.incidents.iter().any(|incident| incident.overlaps(copy.from, ended) && incident.holds_up_writes_of(host))
    }

    /// Whether the attempt's node could have loaded a block, which was then not lost.
    fn could_load(&self, Statement { attempt, position, .. }: Statement) -> bool {
        !self.is_hybrid() && attempt.computed_at(position).is_some_and(|computed| computed.was_in_reach())
    }

    /// Whether the source behind `volume` had a block, and the load ended for this reason. I22 has checked each stated one.
    fn was_not_loaded(&self, Statement { attempt, position, .. }: Statement, volume: Option<Place>, end: LoadEnd) -> bool {
        let block = self.block(attempt, position);
        let was_at_source = match volume {
            Some(Place::Disk(host)) => self.was_listed(block, host, attempt.placed),
            _ => block.was_in_since(Place::Shared, attempt.placed) || block.was_damaged(Place::Shared, attempt.placed),
        };
        let is_stated = attempt.short_loads.iter().any(|short| short.end() == end && positions(short).contains(&position));
        is_stated && was_at_source
            || attempt.computed_at(position).is_some_and(|computed| self.confirms_for(attempt, computed, end))
    }

    const fn now_ms(&self) -> u64 {
        self.world.now.0 / 1000
    }
}
