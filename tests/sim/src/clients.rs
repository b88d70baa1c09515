//! Clients: what they ask, which gateway they ask, when they leave; and the gateways' part of events.

use std::time::Duration;

use millrace_control::types::{FailureKind, NodeEvent, RequestSpec};
use millrace_types::ids::{NodeId, TokenId};
use millrace_types::sampling::Sampling;

use crate::callers::{Caller, TENANTS};
use crate::event::{Client, Event, Host, RequestEvent};
use crate::gateway::name;
use crate::logits;
use crate::memory::{RESERVED_TOKENS, undisturbed};
use crate::plan::REPLICAS;
use crate::world::World;

/// TTFT SLOs that clients ask for, milliseconds.
const OWN_SLOS_MS: [u64; 4] = [2, 10, 50, 250];

impl World {
    /// A client asks something, and when the next one does.
    pub(crate) fn client(&mut self) {
        if self.calm {
            return;
        }
        let after_us = self.random.between(self.plan.request_gap_us);
        self.schedule(after_us, Event::Client);
        if self.gateway.live.len() >= self.plan.live_max {
            return;
        }
        let budget_us = self.random.between(self.plan.budget_us);
        let id = self.ask(budget_us);
        if self.random.chance(self.plan.faults.client_leaves) {
            let after_us = self.random.below(budget_us.min(self.plan.leaves_us));
            self.schedule(after_us, Event::Request(id, RequestEvent::ClientLeaves));
        }
    }

    /// A client sends a request.
    pub(crate) fn ask(&mut self, budget_us: u64) -> Client {
        let spec = self.draw_request();
        self.send_request(spec, budget_us)
    }

    /// What the next client asks.
    pub(crate) fn draw_request(&mut self) -> RequestSpec {
        let tokens = self.prompt();
        let sampling = Sampling {
            temperature: if self.random.chance(self.plan.sampled) { 0.7 } else { 0.0 },
            top_p: 1.0,
            top_k: 0,
            seed: self.random.word(),
            max_new: self.random.between(self.plan.answer_tokens) as u32,
            eos: self.plan.eos.clone(),
            ignore_eos: self.random.chance(100),
        };
        let id = self.gateway.requests.len() as Client + 1;
        let Caller { tenant, salt } = Caller::of_client(id);
        let mut spec = RequestSpec::new(TENANTS[tenant].to_owned(), tokens, sampling);
        spec.cache_salt = salt.to_vec();
        spec.ttft_max = self.random.chance(self.plan.own_slo).then(|| Duration::from_millis(self.random.pick(&OWN_SLOS_MS)));
        if self.random.chance(self.plan.logits) {
            spec.options.logits = logits::draw(&mut self.random);
        }
        if self.random.chance(self.plan.prioritized) {
            spec.priority = self.random.pick(&[-1, 1]);
        }
        spec
    }

    pub(crate) fn send_request(&mut self, spec: RequestSpec, budget_us: u64) -> Client {
        let id = self.gateway.requests.len() as Client + 1;
        let expected = undisturbed(name(id, 0), &spec.tokens, &spec.sampling, &spec.options.logits, &self.plan);
        let home = self.random.below(REPLICAS as u64) as Host;
        self.gateway.open(home, spec, expected, self.now.after(budget_us));
        self.schedule(budget_us, Event::Request(id, RequestEvent::Deadline));
        id
    }

    /// A new prompt; often one that begins like an earlier one.
    fn prompt(&mut self) -> Vec<TokenId> {
        let length = self.random.between(self.plan.prompt_tokens) as usize;
        let earlier = self.gateway.requests.len() as u64;
        let mut prompt = Vec::new();
        if self.random.chance(self.plan.system_prompt) {
            let system = (RESERVED_TOKENS..self.plan.vocab).cycle().take(self.plan.prompt_tokens.1 as usize / 2);
            prompt.extend(system.take(length));
        } else if earlier > 0 && self.random.chance(self.plan.shared) {
            let id = self.random.below(earlier) + 1;
            let model = &self.gateway.requests[&id].spec().tokens;
            let take = self.random.below(model.len() as u64 + 1) as usize;
            prompt.extend_from_slice(&model[..take.min(length)]);
        }
        let fresh = u64::from(self.plan.vocab - RESERVED_TOKENS);
        prompt.resize_with(length, || RESERVED_TOKENS + self.random.below(fresh) as TokenId);
        prompt
    }

    /// Something about a request.
    pub(crate) fn request(&mut self, id: Client, event: RequestEvent) {
        let home = self.gateway.requests[&id].home;
        let mut gateway = std::mem::take(&mut self.gateway);
        let desk = self.desk(home);
        match (event, desk) {
            (RequestEvent::Due, Some(desk)) => gateway.due(id, desk),
            (RequestEvent::Due, None) => gateway.move_on(id),
            (RequestEvent::Tick, desk) => desk.into_iter().for_each(|desk| gateway.tick(id, desk)),
            (RequestEvent::ClientLeaves, desk) => gateway.cancel(id, FailureKind::SlowClient, desk),
            (RequestEvent::Deadline, desk) => gateway.cancel(id, FailureKind::Deadline, desk),
        }
        self.gateway = gateway;
    }

    /// A node says something to the gateway on a host.
    pub(crate) fn tell_gateway(&mut self, host: Host, from: NodeId, event: NodeEvent) {
        let mut gateway = std::mem::take(&mut self.gateway);
        if let Some(desk) = self.desk(host) {
            gateway.hear(from, event, desk);
        }
        self.gateway = gateway;
    }

    /// The gateway on a host looks after its requests.
    pub(crate) fn sweep(&mut self, host: Host) {
        let mut gateway = std::mem::take(&mut self.gateway);
        if let Some(desk) = self.desk(host) {
            gateway.sweep(desk);
        }
        self.gateway = gateway;
    }
}
