//! Requests that bypass the router: conversations take turns and are placed anywhere, with advice that is often right. Operators'
//! orders are here too.

use std::collections::BTreeMap;

use millrace_cluster::cluster::{Entry, Eviction};
use millrace_control::drive::LinkInput;
use millrace_scheduler::node::NodeInput;
use millrace_types::identity::{Chain, block_names};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, NodeId, ReplicaId, TokenId};
use millrace_types::message::{
    Assignment, Breakpoint, BreakpointKind, CacheOrder, CacheTask, Evict, Frame, LogitsOptions, Peer, Retain, ScoredToken, Scores,
    Source, Ticket,
};
use millrace_types::sampling::Sampling;

use super::net::End;
use super::{Event, HOSTS, World};
use crate::callers::{Caller, TENANTS, tenant_key};
use crate::event::{Client, Host};
use crate::gateway::{client, name};
use crate::logits;
use crate::memory::{RESERVED_TOKENS, undisturbed};
use crate::plan::Plan;

/// A multiple of the tenants, so that a conversation stays with its tenant.
const SESSIONS: usize = 2 * TENANTS.len();

#[derive(Default)]
pub(super) struct Gateway {
    requests: u64,
    histories: [Vec<TokenId>; SESSIONS],
    /// The right answer of each attempt, with its scores.
    answers: BTreeMap<AttemptId, Vec<(TokenId, Scores)>>,
}

impl Gateway {
    /// About the time that a request takes.
    pub(super) fn gap_us(&self, plan: &Plan) -> u64 {
        4 * (plan.layer_us.1 * u64::from(plan.model.layout.layers) + plan.turn_us.1 + plan.delay_us.1)
    }
}

impl World {
    pub(super) fn say(&mut self, host: Host, frame: Frame) {
        let link = self.hosts[host].uplink;
        let gateway = self.links.get(&link).map_or(End::Gateway(0), |link| link.ends()[1]);
        self.send(link, gateway, frame);
    }

    pub(super) fn number(&self, host: Host) -> Option<NodeId> {
        Some(self.coordinators.cluster.read().node_named(HOSTS[host].0)?.node)
    }

    pub(super) fn source(&self, host: Host) -> Option<Source> {
        let (name, role) = HOSTS[host];
        Some(Source::new(
            Peer { node: self.number(host)?, epoch: self.epoch(host)?, name: name.into(), address: name.into() },
            role,
        ))
    }

    pub(super) fn indexed(&self, host: Host) -> Vec<BlockHash> {
        let cluster = &self.coordinators.cluster;
        self.number(host).map(|node| cluster.read().holders().blocks_of(node)).unwrap_or_default()
    }

    /// A frame for a coordinator. Those about requests that have bypassed it are checked here.
    pub(super) fn hear(&mut self, at: usize, link: LinkNo, frame: Frame) {
        let is_bypassed = self.coordinators.policy.is_none();
        match frame {
            Frame::ScoredToken(token) if is_bypassed => self.check_token(&token),
            Frame::Failed(failed) if is_bypassed => self.cancel(failed.attempt),
            Frame::Hits(_, hits) if is_bypassed => self.reached.hits.add(&hits),
            other => self.coordinate(at, |machines, now| machines.feed(now, link, LinkInput::Frame(other))),
        }
    }

    fn check_token(&mut self, ScoredToken { token, scores, .. }: &ScoredToken) {
        let (right, id) = (self.gateway.answers[&token.attempt].get(token.index as usize), client(token.attempt.request));
        assert_eq!(right.map(|(token, _)| token), Some(&token.token), "I2: token {} of request {id}", token.index);
        assert_eq!(right.map(|(_, scores)| scores), Some(scores), "I12: scores of token {} of request {id}", token.index);
        self.reached.answers += u64::from(token.finish.is_some());
    }

    fn cancel(&mut self, attempt: AttemptId) {
        (0..HOSTS.len()).for_each(|host| self.say(host, Frame::Cancel(attempt)));
    }

    pub(super) fn request(&mut self) {
        let after_us = self.random.below(2 * self.gateway.gap_us(&self.plan));
        self.after(after_us, Event::Request);
        if let Some((&latest, _)) = self.gateway.answers.last_key_value().filter(|_| self.random.chance(150)) {
            self.cancel(latest);
        }
        let host = self.random.pick(&[0, 0, 0, 1, 2]);
        let decode = (host == 0).then_some(self.random.pick(&[1, 2])).and_then(|decode| self.source(decode));
        let wanted = self.random.chance(self.plan.logits / 3);
        let logits = if wanted { logits::draw(&mut self.random) } else { LogitsOptions::default() };
        let mut assignment = Assignment::new(self.next_turn(decode.map(|decode| decode.peer), &logits));
        let Assignment { ticket, options, .. } = &mut assignment;
        options.logits = logits;
        options.retain.extend(self.random.chance(200).then(|| Retain::new(ticket.tokens.len() as u32 / 2, 1)));
        if self.plan.window.is_some() {
            for kind in [BreakpointKind::System, BreakpointKind::Question, BreakpointKind::Opening] {
                options.breakpoints.push(Breakpoint::new(kind, self.random.below(ticket.tokens.len() as u64 + 2) as u32));
            }
        }
        options.reads.decode_percent = self.random.pick(&[0, 50, 100]);
        let holder = self.random.below(HOSTS.len() as u64) as Host;
        let prefixes = self.coordinators.cluster.read().holders().prefix_lengths(&self.names(ticket));
        let indexed = prefixes.into_iter().find(|(node, _)| Some(*node) == self.number(holder));
        let blocks = if self.random.chance(200) { self.random.below(30) as u32 } else { indexed.map_or(0, |(_, blocks)| blocks) };
        options.reads.holder = self.source(holder).map(|source| (source, blocks));
        self.say(host, Frame::Assignment(assignment));
    }

    /// Conversations begin alike across tenants, and start again when they outgrow the pool.
    fn next_turn(&mut self, decode: Option<Peer>, logits: &LogitsOptions) -> Ticket {
        self.gateway.requests += 1;
        let (request, layout) = (self.gateway.requests, self.plan.model.layout);
        let (history, block_tokens) = (&mut self.gateway.histories[request as usize % SESSIONS], u32::from(layout.block_tokens));
        if history.is_empty()
            || history.len() as u32 + 3 * block_tokens > self.plan.batch.context_max.min(self.plan.slots * block_tokens)
        {
            *history = vec![RESERVED_TOKENS; block_tokens as usize];
        }
        history.extend((0..=self.random.below(block_tokens.into())).map(|_| self.random.below(self.plan.vocab.into()) as TokenId));
        let max_new = 1 + self.random.below(block_tokens.into()) as u32;
        let tokens = history.clone();
        let mut ticket = self.ticket(request, tokens, max_new, logits);
        ticket.decode = decode;
        ticket.budget_us = self.random.pick(&[1, 20, 20, 20]) * self.gateway.gap_us(&self.plan);
        let answer = self.answer(ticket.attempt);
        self.gateway.histories[request as usize % SESSIONS].extend(answer);
        ticket
    }

    /// A ticket without a decode node and without a budget. From now on its tokens are checked against the right answer.
    pub(super) fn ticket(&mut self, request: Client, tokens: Vec<TokenId>, max_new: u32, logits: &LogitsOptions) -> Ticket {
        let attempt = AttemptId { request: name(request, 0), attempt: 0 };
        let caller = Caller::of_client(request);
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new, eos: Vec::new(), ignore_eos: false };
        let answer = undisturbed(attempt.request, &tokens, &sampling, logits, &self.plan);
        let scored = |(index, token)| (token, logits::scores(request, logits, &tokens, index, token));
        self.gateway.answers.insert(attempt, (0..).zip(answer).map(scored).collect());
        Ticket {
            attempt,
            gateway: ReplicaId(1),
            decode: None,
            prompt_tokens: tokens.len() as u32,
            tokens,
            sampling,
            tenant_key: tenant_key(caller.tenant),
            cache_salt: caller.salt.to_vec(),
            budget_us: 0,
            trace: [0; 25],
        }
    }

    /// The right answer to a ticket.
    fn answer(&self, attempt: AttemptId) -> Vec<TokenId> {
        self.gateway.answers[&attempt].iter().map(|(token, _)| *token).collect()
    }

    pub(super) fn names(&self, ticket: &Ticket) -> Vec<BlockHash> {
        let block_tokens = usize::from(self.plan.model.layout.block_tokens);
        let chain = Chain::new(ticket.tenant_key, &self.plan.batch.fingerprint, &ticket.cache_salt);
        block_names(&chain, &ticket.tokens[..ticket.tokens.len() / block_tokens * block_tokens], block_tokens)
    }

    pub(super) fn order(&mut self, host: Host, what: Evict) {
        let order =
            CacheOrder { id: 0, epoch: self.epoch(host).unwrap_or_default(), task: CacheTask::Evict { what, dry_run: false } };
        self.say(host, Frame::CacheOrder(order));
    }

    pub(super) fn evict_some(&mut self, host: Host) {
        let tenant = self.random.below(TENANTS.len() as u64) as usize;
        let what = Evict::Owner(tenant_key(tenant).owner());
        if self.random.chance(200) { self.log_eviction(what) } else { self.order(host, what) }
    }

    /// An eviction that every node learns of from the log, now or when it joins.
    pub(super) fn log_eviction(&mut self, what: Evict) {
        self.coordinators.commit(&Entry::Evicted(Eviction::new(what, None, Vec::new())));
    }

    pub(super) fn set_quota(&mut self) {
        let (tenant, records) = (self.random.pick(&TENANTS).into(), self.random.pick(&[3, 100]));
        self.coordinators.commit(&Entry::SetStorageQuota { tenant, bytes: records * self.storage.config.record_bytes });
    }

    /// An operator drains a node, or stops it.
    pub(super) fn drain(&mut self, host: Host) {
        let (successor, stops) = (self.source((host + 1) % HOSTS.len()), self.random.chance(300));
        self.say(host, Frame::Successor(successor.clone(), false));
        if stops { self.tell(host, NodeInput::Stop) } else { self.say(host, Frame::Successor(successor, true)) }
    }
}
